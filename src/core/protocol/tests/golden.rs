//! Golden vectors for client and admin messages. If one changes, the wire format has changed.

use std::time::Duration;

use serde::Serialize;

use super::{assert_golden, hex};
use crate::policy::{
    CalendarPeriod, KeyOverride, LimitKind, OverrideEntry, OverrideLayer, RawLimit,
};
use crate::protocol::admin::{
    ActivitySample, AdminRequest, AdminResponse, CheckCounts, HotKey, HotKeys, InitOutcome,
    InitStep, KeyInspection, LimitInspection, NodeActivity, NodeCommand, NodeStatus,
    PolicyActivity, PolicySummary,
};
use crate::protocol::backup::{BackupHeader, BackupPage, BackupPolicies, SlotPart};
use crate::protocol::client::{
    CallerId, CheckRequest, EarlyDecision, Namespace, PolicyKey, PolicyRef, Request, RequestBody,
    ReservationTerms, Response, ResponseBody, WaitRequest, WireDecision, WireSource, WireUsage,
};
use crate::protocol::error::{QueueScope, WireError};
use crate::protocol::frame::encode;
use crate::protocol::hello::{Hello, HelloResponse, Welcome};
use crate::protocol::listing::{
    Cursor, ListEntry, ListFilter, ListRequest, OverrideFilter, UsageFilter, WireUsageEntry,
};
use crate::protocol::replicas::ReplicaLink;
use crate::types::{ClusterVersion, Slot, StateId};

/// Checks only the encoding, for messages that borrow from their bytes.
fn assert_encoding(message: &impl Serialize, golden: &str) {
    let mut frame = Vec::new();
    encode(message, &mut frame).unwrap();
    assert_eq!(hex(&frame), golden);
}

fn assert_request_encoding(body: RequestBody<'_>, golden: &str) {
    let request = Request {
        id: 200,
        deadline_ms: 50,
        body,
    };
    assert_encoding(&request, golden);
}

const NAMED: PolicyKey<'static> = PolicyKey::named("api", "k1");

fn inline_target() -> PolicyKey<'static> {
    PolicyKey {
        policy: PolicyRef::Inline {
            namespace: Namespace::Redis,
            name: "c",
            limits: vec![RawLimit::window(100, 60_000), RawLimit::window(1, 2)],
        },
        key: "ü",
    }
}

#[test]
fn hello_encodings_are_stable() {
    let hello = Hello {
        oldest: 1,
        newest: 300,
        agent: "drl/0.1.0".to_owned(),
    };
    assert_golden(&hello, "0d00000001ac020964726c2f302e312e30");
    let welcome = Welcome {
        version: 1,
        node: 0x0102_0304,
        cluster: 5,
        slot_count: 4096,
        key_secret: *b"0123456789abcdef",
        max_in_flight: 4096,
    };
    assert_golden::<HelloResponse>(
        &Ok(welcome),
        "1b000000000184868808058020303132333435363738396162636465668020",
    );
    let mismatch = WireError::VersionMismatch {
        oldest: 1,
        newest: 2,
    };
    assert_golden::<HelloResponse>(&Err(mismatch), "0400000001080102");
}

#[test]
fn request_encodings_are_stable() {
    let check = |target, cost| CheckRequest { target, cost };
    let cases = [
        (
            RequestBody::Check(vec![check(NAMED, 1), check(inline_target(), 300)]),
            "20000000c8013200020003617069026b310101040163020064e0d40300010202c3bcac02",
        ),
        (
            RequestBody::Peek(vec![check(NAMED, 0)]),
            "0e000000c8013201010003617069026b3100",
        ),
        (
            RequestBody::Refund {
                target: NAMED,
                at_ms: 1000,
                cost: 2,
            },
            "0f000000c80132020003617069026b31e80702",
        ),
        (
            RequestBody::Reserve {
                check: check(NAMED, 7),
                ttl_ms: 500,
                id: 9,
                idempotency_key: Some(4),
            },
            "12000000c80132030003617069026b3107f403090104",
        ),
        (
            RequestBody::Settle {
                target: NAMED,
                reservation: 9,
                actual: 3,
            },
            "0e000000c80132040003617069026b310903",
        ),
        (
            RequestBody::Cancel {
                target: NAMED,
                reservation: 9,
            },
            "0d000000c80132050003617069026b3109",
        ),
        (
            RequestBody::Reset { target: NAMED },
            "0c000000c80132060003617069026b31",
        ),
        (
            RequestBody::Rollback {
                target: NAMED,
                reservation: 9,
            },
            "0d000000c80132080003617069026b3109",
        ),
        (
            RequestBody::Renew {
                target: NAMED,
                reservation: 9,
            },
            "0d000000c80132090003617069026b3109",
        ),
        (
            RequestBody::Usage { target: NAMED },
            "0c000000c801320a0003617069026b31",
        ),
    ];
    for (body, golden) in cases {
        assert_request_encoding(body, golden);
    }
}

#[test]
fn limit_encodings_are_stable() {
    let limits = vec![
        RawLimit::TokenBucket {
            permits: 10,
            period_ms: 1000,
            burst: 50,
        },
        RawLimit::CalendarQuota {
            permits: 500,
            period: CalendarPeriod::Month,
        },
        RawLimit::Concurrency { permits: 8 },
    ];
    let policy = PolicyRef::Inline {
        namespace: Namespace::Native,
        name: "c",
        limits,
    };
    let reserve = RequestBody::Reserve {
        check: CheckRequest {
            target: PolicyKey { policy, key: "k1" },
            cost: 7,
        },
        ttl_ms: 500,
        id: 9,
        idempotency_key: None,
    };
    assert_request_encoding(
        reserve,
        "1c000000c80132030100016303010ae8073202f403040308026b3107f4030900",
    );
    assert_golden(&CalendarPeriod::ALL, "06000000000102030405");
    assert_golden(&LimitKind::ALL, "0400000000010203");
}

#[test]
fn override_encodings_are_stable() {
    let set = |value| RequestBody::SetOverride {
        target: NAMED,
        value,
    };
    let limits = KeyOverride::limits("9/s, 4 concurrent".parse().unwrap());
    let set_usage = RequestBody::SetUsage {
        target: NAMED,
        used: vec![None, Some(300)],
    };
    for (body, golden) in [
        (
            set(limits.expires_in(Duration::from_secs(1))),
            "26000000c801320b0003617069026b31010011392f732c203420636f6e63757272656e7401e807000000",
        ),
        (
            set(KeyOverride::default().timezone("UTC")),
            "15000000c801320b0003617069026b31000000010355544300",
        ),
        (
            RequestBody::DeleteOverride {
                target: NAMED,
                layer: Some(OverrideLayer::Temporary),
            },
            "0e000000c80132100003617069026b310101",
        ),
        (
            RequestBody::GetOverride { target: NAMED },
            "0c000000c801320c0003617069026b31",
        ),
        (set_usage, "11000000c801320e0003617069026b31020001ac02"),
    ] {
        assert_request_encoding(body, golden);
    }
    let body = ResponseBody::Overrides {
        entries: vec![OverrideEntry {
            policy: "api".to_owned(),
            key: "k1".to_owned(),
            value: KeyOverride::tier("pro").reset_day(15),
        }],
    };
    assert_golden(
        &Response { id: 200, body },
        "16000000c801080103617069026b3101010370726f00010f0000",
    );
    let body = ResponseBody::ReplacedOverride(None);
    assert_golden(&Response { id: 200, body }, "04000000c8010a00");
    let body = ResponseBody::ReplacedUsage(vec![7, 300]);
    assert_golden(&Response { id: 200, body }, "07000000c8010b0207ac02");
}

#[test]
fn listing_encodings_are_stable() {
    let cursor = Some(Cursor::new(StateId(300), &Slot::all().take(2).collect()));
    let list = |filter, cursor| RequestBody::List(ListRequest { filter, cursor });
    let blocks = OverrideFilter {
        policy: Some("api".to_owned()),
        layer: Some(OverrideLayer::Block),
    };
    assert_request_encoding(
        list(ListFilter::Overrides(blocks), None),
        "0d000000c801320d000103617069010000",
    );
    let half_used = UsageFilter::new("api")
        .min_share(0.5)
        .kind(LimitKind::CalendarQuota);
    assert_request_encoding(
        list(ListFilter::Usage(half_used), cursor.clone()),
        "18000000c801320d0103617069000000000000e03f010201ac020102",
    );

    let entry = WireUsageEntry {
        key: "k1".to_owned(),
        tier: Some("pro".to_owned()),
        limits: Vec::new(),
    };
    let body = ResponseBody::Page {
        entries: vec![ListEntry::Usage(entry)],
        next: cursor,
    };
    assert_golden(
        &Response { id: 200, body },
        "13000000c8010c0101026b31010370726f0001ac020102",
    );
}

#[test]
fn lease_encodings_are_stable() {
    let check = CheckRequest::named("api", "k1", 1);
    let body = RequestBody::Lease { check, want: 300 };
    assert_request_encoding(body, "0f000000c801320f0003617069026b3101ac02");
    let decision = WireDecision {
        allowed: true,
        shadow_denied: false,
        limit: 100,
        window_ms: 60_000,
        remaining: 99,
        reset_after_ms: 60_000,
        replenish_after_ms: 7,
        retry_after_ms: 0,
        source: WireSource::Owner,
        granted_at_ms: Some(1),
    };
    let body = ResponseBody::Leased {
        decision,
        extra: 77,
        valid_for_ms: 5,
    };
    assert_golden(
        &Response { id: 200, body },
        "14000000c80109010064e0d40363e0d40307000001014d05",
    );
}

#[test]
fn wait_and_pause_encodings_are_stable() {
    let check = CheckRequest::named("api", "k1", 7);
    let waiter = WaitRequest::new(check, None, Duration::from_secs(1));
    let forwarded_reservation = WaitRequest {
        reservation: Some(ReservationTerms {
            ttl_ms: 500,
            id: 9,
            idempotency_key: Some(4),
        }),
        caller: CallerId(5),
        ..waiter.clone()
    };
    let pause = RequestBody::Pause {
        target: NAMED,
        duration_ms: 1000,
    };
    for (body, golden) in [
        (
            RequestBody::Wait(waiter),
            "11000000c80132110003617069026b310700e80700",
        ),
        (
            RequestBody::Wait(forwarded_reservation),
            "16000000c80132110003617069026b310701f403090104e80705",
        ),
        (RequestBody::Abandon { request: 9 }, "05000000c801321209"),
        (pause, "0e000000c80132130003617069026b31e807"),
    ] {
        assert_request_encoding(body, golden);
    }

    let body = ResponseBody::Paused { duration_ms: 1000 };
    assert_golden(&Response { id: 200, body }, "05000000c8010de807");
    let scope = QueueScope::Caller;
    assert_golden(&WireError::QueueFull { scope }, "020000001901");
}

#[test]
fn response_encodings_are_stable() {
    let decision = |source, granted_at_ms| WireDecision {
        allowed: true,
        shadow_denied: false,
        limit: 100,
        window_ms: 60_000,
        remaining: 99,
        reset_after_ms: 60_000,
        replenish_after_ms: 7,
        retry_after_ms: 0,
        source,
        granted_at_ms,
    };
    let cases = [
        (
            ResponseBody::Decisions(vec![
                Ok(decision(WireSource::Owner, Some(12_345))),
                Ok(decision(WireSource::Proxied, None)),
                Ok(decision(WireSource::Cached, None)),
                Ok(decision(WireSource::Degraded, None)),
                Err(WireError::KeyEmpty),
            ]),
            "44000000c801000500010064e0d40363e0d40307000001b96000010064e0d40363e0d4030700010000010064e0d40363e0d4030700020000010064e0d40363e0d403070003000101",
        ),
        (ResponseBody::Refunded { permits: 2 }, "04000000c8010102"),
        (
            ResponseBody::Reserved {
                decision: decision(WireSource::Owner, Some(1)),
                reservation: Some(77),
            },
            "14000000c80102010064e0d40363e0d4030700000101014d",
        ),
        (ResponseBody::Done, "03000000c80103"),
        (
            ResponseBody::EarlyDecisions(vec![EarlyDecision {
                index: 2,
                result: Err(WireError::KeyEmpty),
            }]),
            "07000000c8010701020101",
        ),
        (
            ResponseBody::Usage(vec![
                WireUsage {
                    limit: 100,
                    window_ms: 60_000,
                    used: 3,
                    remaining: 97,
                    reset_after_ms: 5,
                    kind: LimitKind::SlidingWindow,
                },
                WireUsage {
                    limit: 8,
                    window_ms: 0,
                    used: 1,
                    remaining: 7,
                    reset_after_ms: 5,
                    kind: LimitKind::Concurrency,
                },
            ]),
            "12000000c801060264e0d40303610500080001070503",
        ),
        (
            ResponseBody::Failed(WireError::Unavailable),
            "04000000c8010406",
        ),
    ];
    for (body, golden) in cases {
        assert_golden(&Response { id: 200, body }, golden);
    }
}

#[test]
fn error_encodings_are_stable() {
    let text = || "xy".to_owned();
    let cases = [
        (
            WireError::UnknownPolicy { name: text() },
            "0400000000027879",
        ),
        (WireError::KeyEmpty, "0100000001"),
        (WireError::KeyTooLong { bytes: 257 }, "03000000028102"),
        (
            WireError::CostAboveLimit {
                cost: 300,
                limit: 100,
            },
            "0400000003ac0264",
        ),
        (WireError::Overloaded { retry_ms: 5 }, "020000000405"),
        (WireError::DeadlineExceeded, "0100000005"),
        (WireError::Unavailable, "0100000006"),
        (WireError::StorageFailed, "0100000007"),
        (
            WireError::VersionMismatch {
                oldest: 1,
                newest: 2,
            },
            "03000000080102",
        ),
        (WireError::Malformed { reason: text() }, "0400000009027879"),
        (WireError::InlineLimitsDisabled, "010000000a"),
        (
            WireError::InvalidInlineLimit {
                name: text(),
                reason: "z".to_owned(),
            },
            "060000000b027879017a",
        ),
        (WireError::TooManyReservations { max: 64 }, "020000000c40"),
        (WireError::UnknownReservation, "010000000d"),
        (
            WireError::BatchTooLarge {
                items: 2000,
                max: 1024,
            },
            "050000000ed00f8008",
        ),
        (
            WireError::RoleRefused { needed: text() },
            "040000000f027879",
        ),
        (
            WireError::NotOwner {
                slot: 4095,
                epoch: 3,
                owner: 1,
            },
            "0500000010ff1f0301",
        ),
        (WireError::ResponseLost, "0100000011"),
        (
            WireError::CommandRefused { reason: text() },
            "0400000012027879",
        ),
        (
            WireError::CountsUnavailable {
                cause: crate::protocol::error::Outage::Quarantine,
                retry_ms: 5,
            },
            "03000000130205",
        ),
        (
            WireError::CountsUnavailable {
                cause: crate::protocol::error::Outage::UntrustedClock,
                retry_ms: 5,
            },
            "03000000130305",
        ),
        (WireError::ReservationRequired, "0100000014"),
        (
            WireError::InvalidArgument { reason: text() },
            "0400000015027879",
        ),
        (
            WireError::NewKeyRefused {
                cause: crate::protocol::error::KeyRefusal::MaxKeys,
            },
            "020000001601",
        ),
        (WireError::PoliciesChanged { version: 5 }, "020000001705"),
        (
            WireError::CatalogUnavailable { reason: text() },
            "0400000018027879",
        ),
    ];
    for (error, golden) in cases {
        assert_golden(&error, golden);
    }
}

#[test]
fn admin_request_encodings_are_stable() {
    let cases = [
        (AdminRequest::Inspect(NAMED), "09000000000003617069026b31"),
        (AdminRequest::Policies, "0100000001"),
        (AdminRequest::NodeStatus, "0100000002"),
        (
            AdminRequest::Node(NodeCommand::EndQuarantines(5)),
            "03000000050605",
        ),
        (
            AdminRequest::Node(NodeCommand::AcknowledgeLoss),
            "020000000507",
        ),
        (
            AdminRequest::Node(NodeCommand::ResumeAfterLoss),
            "020000000508",
        ),
        (
            AdminRequest::Node(NodeCommand::ConfirmClock),
            "020000000509",
        ),
        (AdminRequest::Hot, "0100000009"),
        (
            AdminRequest::Init(InitStep::Create("a")),
            "040000000c010161",
        ),
        (AdminRequest::Activity { max_samples: 2 }, "020000000b02"),
        (
            AdminRequest::PolicyReplace(vec![(4, 300)], "a"),
            "070000000a0104ac020161",
        ),
    ];
    for (request, golden) in cases {
        assert_encoding(&request, golden);
    }
}

#[test]
fn admin_response_encodings_are_stable() {
    let inspected = KeyInspection {
        slot: 4095,
        now_ms: 1000,
        limits: vec![LimitInspection {
            permits: 100,
            window_ms: 60_000,
            limit: "100/min".to_owned(),
            kind: LimitKind::SlidingWindow,
            used: 3,
            reset_after_ms: 5,
            bucket_ms: 1000,
            buckets: vec![(0, 1), (1000, 2)],
        }],
        reservations: vec![(1, 2, 3)],
        quarantine_ms: 4,
        key: "k".to_owned(),
        blocked: false,
        overrides: vec![KeyOverride::tier("pro")],
    };
    let summary = PolicySummary {
        name: "api".to_owned(),
        limits: vec!["100/min".to_owned()],
        on_failure: "deny".to_owned(),
        durability: "process".to_owned(),
        shadow: false,
        overrides: 1,
        tiers: vec!["p".to_owned()],
        timezone: "UTC".to_owned(),
        block_for_ms: Some(2),
        max_pause_ms: None,
        max_ttl_ms: None,
        store_keys: false,
    };
    let cases = [
        (
            AdminResponse::KeyInspection(inspected),
            "3000000000ff1fe80701073130302f6d696e0064e0d4030305e807020001e807020101020304016b000101010370726f00000000",
        ),
        (
            AdminResponse::Policies(vec![summary]),
            "2a00000001010361706901073130302f6d696e0464656e790770726f636573730001010170035554430102000000",
        ),
        (
            AdminResponse::NodeStatus(Box::new(status())),
            "420000000205302e312e30016e0102030405060708090a0b0c0d0e0f10111213026f6b0164141516171819011f2021\
             016522230172016201240125262701017728000003292a",
        ),
        (
            AdminResponse::Failed(WireError::Unavailable),
            "020000000306",
        ),
        (
            AdminResponse::Init(InitOutcome::Created(vec!["a".to_owned()])),
            "050000000c00010161",
        ),
        (
            AdminResponse::Hot(Box::new(hot_keys())),
            "0d0000000a010103617069026b31030500",
        ),
    ];
    for (response, golden) in cases {
        assert_golden(&response, golden);
    }
}

#[test]
fn what_backup_files_store_has_a_stable_encoding() {
    let header = BackupHeader {
        cluster_version: ClusterVersion::V1,
        cluster: 2,
        key_secret: [3; 16],
        taken_at_ms: 4,
    };
    assert_golden(&header, "1300000001020303030303030303030303030303030304");

    let part = SlotPart {
        slot: Slot::new(1).unwrap(),
        rows: vec![(2, vec![3])],
        next: Some(4),
        clock_ms: 5,
        latest_wall_ms: Some(6),
    };
    let policies = BackupPolicies {
        version: 7,
        text: "a".to_owned(),
    };
    let page = BackupPage {
        parts: vec![part],
        policies: Some(policies),
    };
    assert_golden(&page, "0f000000010101020103010405010601070161");
}

#[test]
fn activity_has_a_stable_encoding() {
    let checks = |allowed| CheckCounts {
        allowed,
        denied: allowed + 1,
        unavailable: allowed + 2,
    };
    let activity = NodeActivity {
        samples: vec![ActivitySample {
            age_ms: 1,
            span_ms: 2,
            checks: checks(3),
            latencies: vec![(6, 7)],
            policies: vec![PolicyActivity {
                policy: "api".to_owned(),
                checks: checks(8),
            }],
        }],
    };
    assert_golden(
        &AdminResponse::Activity(Box::new(activity)),
        "120000000b010102030405010607010361706908090a",
    );
}

fn hot_keys() -> HotKeys {
    HotKeys {
        span_ms: 1,
        requested: vec![HotKey {
            policy: "api".to_owned(),
            key: "k1".to_owned(),
            checks: 3,
            denied: 5,
        }],
        denied: Vec::new(),
    }
}

/// A status with a distinct number in each field.
fn status() -> NodeStatus {
    NodeStatus {
        version: "0.1.0".to_owned(),
        node: "n".to_owned(),
        boot_counter: 1,
        uptime_ms: 2,
        keys: 3,
        keys_max: 4,
        table_bytes: 5,
        table_bytes_max: 6,
        resident_bytes: 7,
        checks: 8,
        grants: 9,
        denials: 10,
        degraded: 11,
        errors: 12,
        overloaded: 13,
        evictions: 14,
        commits: 15,
        committed: 16,
        synced: 17,
        quarantined_keys: 18,
        quarantine_ms: 19,
        storage: crate::protocol::admin::StorageHealth::Ok,
        data_dir: "d".to_owned(),
        connections: 20,
        policies: 21,
        policies_max: 22,
        durability: [23, 24, 25],
        policy_file_differs: true,
        not_owner: 31,
        handoff_timeouts: 32,
        peers_refused: 33,
        policy_file_error: "e".to_owned(),
        freezes: 34,
        longest_freeze_ms: 35,
        removed_from_cluster: "r".to_owned(),
        replacement_blocked: "b".to_owned(),
        replica_links: vec![ReplicaLink {
            node: 36,
            linked: true,
            unacked: 37,
            unsynced: 38,
        }],
        without_majority: 39,
        acknowledgements_refused: vec![("w".to_owned(), 40)],
        disk_is_slow: false,
        disk_space: None,
        clock: crate::protocol::admin::ClockHealth::Skewed,
        lost_slots: 41,
        quarantined_slots: 42,
        ..NodeStatus::default()
    }
}
