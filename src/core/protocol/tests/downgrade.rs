//! What connections of older protocol versions are sent.

use crate::protocol::call;
use crate::protocol::client::{PolicyKey, ResponseBody, WireBlock, WireUsage};
use crate::protocol::listing::{ListEntry, WireUsageEntry};

fn downgraded(mut body: ResponseBody, version: u16) -> ResponseBody {
    body.downgrade(version);
    body
}

#[test]
fn a_blocked_key_has_one_limit_of_zero_before_version_3() {
    let limits = vec![WireUsage {
        limit: 100,
        used: 90,
        ..WireUsage::default()
    }];
    let blocked = |automatic| ResponseBody::BlockedUsage {
        limits: limits.clone(),
        block: WireBlock {
            expires_in_ms: Some(5),
            automatic,
        },
    };
    let zeros = ResponseBody::Usage(vec![WireUsage::default()]);
    assert_eq!(downgraded(blocked(false), 3), blocked(false));
    assert_eq!(downgraded(blocked(false), 2), zeros);
    assert_eq!(downgraded(blocked(true), 1), ResponseBody::Usage(limits));

    let read = call::key::usage(PolicyKey::named("api", "k")).result(zeros);
    assert_eq!(read.unwrap(), (Vec::new(), Some(WireBlock::default())));
}

#[test]
fn a_page_has_no_blocks_before_version_3() {
    let page = |entry| ResponseBody::Page {
        entries: vec![entry],
        next: None,
    };
    let entry = WireUsageEntry {
        key: "k".to_owned(),
        tier: None,
        limits: Vec::new(),
    };
    let plain = page(ListEntry::Usage(entry.clone()));
    let block = WireBlock::default();
    let blocked = page(ListEntry::BlockedUsage { entry, block });
    assert_eq!(downgraded(blocked, 2), plain);
}
