//! What `inspect` shows, and in which order.

use serde_json::Value;

use super::ctl::text;
use super::online::InProcessNode;
use crate::support::Cluster;

#[test]
fn usage_and_denials_come_before_the_slot() {
    let node = InProcessNode::start(&[("api", &["5/hour"])]);
    let output = node.ctl(&["inspect", "api", "user-7"]);
    let shown = text(&output.stdout);
    let parts = ["user-7", "0 of 5 used", "recent denials", "slot", "owner"];
    let positions = parts.map(|part| shown.find(part).expect(shown));
    assert!(positions.is_sorted(), "{shown}");
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn the_owner_and_replicas_are_shown_while_the_owner_is_down() {
    // With one replica there is no failover, so the dead node remains the owner.
    let mut cluster = Cluster::start(2, "policy.api.limit = \"5/hour\"").await;
    let inspect = |cluster: &Cluster, node: usize, target: &[&str]| {
        let (code, printed) = cluster.ctl(node, &[&["inspect", "-o", "json"], target].concat());
        let shown: Value = serde_json::from_str(printed.lines().next().unwrap()).expect(&printed);
        (code, shown)
    };
    let (_, before) = inspect(&cluster, 0, &["api", "user-7"]);
    assert_eq!(before["limits"][0]["used"], 0, "{before}");
    let owner = (0..2)
        .find(|&node| before["owner_address"] == cluster.address(node).to_string())
        .unwrap();
    let survivor = 1 - owner;

    cluster.kill(owner);
    for (target, exit) in [(&["user-7"][..], 0), (&["api", "user-7"], 3)] {
        let (code, shown) = inspect(&cluster, survivor, target);
        assert_eq!(code, Some(exit), "{shown}");
        assert_eq!(shown["owner"], before["owner"]);
        assert_eq!(shown["replicas"][0]["node"], before["owner"]);
        assert_eq!(shown["replicas"][0]["in_sync"], Value::Null);
        assert_eq!(shown["limits"], Value::Null);
    }
}

#[test]
fn it_says_when_the_key_is_allowed_again_and_what_gives_it_its_limits() {
    let node = InProcessNode::from_toml(
        r#"
        allow_inline_limits = true
        [policy.api]
        limit = "1/hour"
        override."203.0.113.0/24" = "blocked"
        "#,
    );
    node.json(&["check", "api", "user-7"]);
    node.json(&["check", "api", "user-7", "--limit", "1/day"]);
    for (target, expected) in [
        ("api user-7", ["allowed in ", "(over the limit 1/hour)"]),
        (
            "native/api user-7 --limit 1/day",
            ["allowed in ", "(over the limit 1/day)"],
        ),
        (
            "api 203.0.113.9",
            [
                "denied until the block is removed",
                r#""203.0.113.0/24" = "blocked""#,
            ],
        ),
        (
            "api 10.0.0.0/8",
            [r#"add "10.0.0.0/8" = "blocked""#, "[policy.api.override]"],
        ),
    ] {
        let arguments: Vec<_> = ["inspect"].into_iter().chain(target.split(' ')).collect();
        let output = node.ctl(&arguments);
        let shown = text(&output.stdout);
        assert!(expected.iter().all(|part| shown.contains(part)), "{shown}");
    }
}
