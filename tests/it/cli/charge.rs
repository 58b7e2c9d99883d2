//! `charge`, against an in-process node.

use super::ctl::text;
use super::online::InProcessNode;

const POLICIES: &str = "
    allow_inline_limits = true
    [policy.api]
    limit = '5/hour'
    override = { partner = 'unlimited', abuser = 'blocked' }";

fn used(node: &InProcessNode, key: &str) -> u64 {
    let usage = node.json(&["usage", "api", key]);
    usage["limits"][0]["used"].as_u64().unwrap()
}

#[test]
fn a_charge_succeeds_and_counts_in_full_beyond_the_limit() {
    let node = InProcessNode::from_toml(POLICIES);
    let shown = node.json(&["charge", "api", "a", "api", "b", "--cost", "2,9"]);
    assert_eq!(shown["charges"][0]["within_limit"], true);
    assert_eq!(shown["charges"][0]["remaining"], 3);
    assert_eq!(shown["charges"][1]["within_limit"], false);
    assert_eq!(used(&node, "b"), 9);

    let inline = node.json(&["charge", "bytes", "a", "--limit", "8/hour"]);
    assert_eq!(inline["charges"][0]["remaining"], 7);
}

#[test]
fn a_charge_says_that_a_key_is_unlimited_or_blocked() {
    let node = InProcessNode::from_toml(POLICIES);
    for (key, expected) in [("partner", "unlimited"), ("abuser", "blocked")] {
        let output = node.ctl(&["charge", "api", key]);
        let shown = text(&output.stdout);
        assert!(shown.trim_end().ends_with(expected), "{output:?}");
    }
}

#[test]
fn a_failed_charge_warns_only_if_something_may_have_been_counted() {
    let node = InProcessNode::from_toml(POLICIES);
    for (others, counted) in [(&[][..], 0), (&["api", "a"], 1)] {
        let output = node.ctl(&[&["charge", "missing", "a"], others].concat());
        let error = text(&output.stderr);
        assert_eq!(output.status.code(), Some(4), "{error}");
        assert!(error.contains("`missing`"), "{error}");
        assert_eq!(error.contains("may have been counted"), counted > 0);
        assert_eq!(used(&node, "a"), counted);
    }
}
