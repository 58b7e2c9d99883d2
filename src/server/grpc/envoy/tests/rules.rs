//! Refunds, `replaces` and addresses in descriptor rules.

use super::{LIMITS, assert_steps};
use crate::grpc::tests::TestNode;

const RULES: &str = r#"
    allow_inline_limits = true
    policy.five.limit = "5/hour"
    policy.two.limit = "2/hour"

    [[envoy]]
    domain = "edge"
    [[envoy.rule]]
    match = [{ key = "login" }]
    policy = "five"
    [[envoy.rule]]
    match = [{ key = "user" }]
    policy = "two"
    name = "base"
    [[envoy.rule]]
    match = [{ key = "trial" }]
    blocked = true
    name = "base"
    [[envoy.rule]]
    match = [{ key = "gold" }]
    policy = "five"
    name = "gold"
    replaces = ["base"]
    [[envoy.rule]]
    match = [{ key = "staff" }]
    unlimited = true
    replaces = ["gold"]
    [[envoy.rule]]
    match = [{ key = "remote_address" }]
    policy = "two"
    [[envoy.rule]]
    match = [{ key = "remote_address", value = "10.8.0.0/13" }]
    unlimited = true
    [[envoy.rule]]
    match = [{ key = "remote_address", value = "2001:db8::a0/124" }]
    blocked = true
    [[envoy.rule]]
    match = [{ key = "path" }, { key = "client" }]
    policy = "two"
"#;

#[tokio::test]
async fn negative_hits_are_refused_unless_the_rule_allows_refunds() {
    let node = TestNode::start(RULES).await;
    assert_steps(
        &node,
        &[
            (&["login=a"], 5, "OK: ok 0/5 HOUR"),
            (&["login=a refund"], 5, "OVER: over"),
            (&["login=a hits:1 refund"], 0, "OVER: over"),
            (&["login=a limit:5:3 refund"], 5, "OVER: over"),
            (&["login=a"], 1, "OVER: over 0/5 HOUR"),
            // A refused request counts nothing.
            (&["login=b", "login=a refund"], 1, "OVER: over, over"),
            (&["login=b"], 5, "OK: ok 0/5 HOUR"),
        ],
    )
    .await;
}

#[tokio::test]
async fn a_limit_override_cannot_refund_a_configured_policy() {
    let node = TestNode::start(LIMITS).await;
    let own_limit = "remote_address=1 limit:10:4";
    let refund = "remote_address=1 limit:10:4 refund";
    assert_steps(
        &node,
        &[
            (&["remote_address=1"], 10, "OK: ok 0/10 DAY"),
            (&[own_limit], 3, "OK: ok 7/10 DAY"),
            (&[refund], 10, "OK: ok 10/10 DAY"),
            (&["remote_address=1"], 1, "OVER: over 0/10 DAY"),
            (&["unmatched=1 limit:10:4 refund"], 1, "OVER: over"),
        ],
    )
    .await;
}

#[tokio::test]
async fn a_replaced_rule_neither_counts_nor_denies() {
    let node = TestNode::start(RULES).await;
    assert_steps(
        &node,
        &[
            (&["user=a", "gold=a"], 4, "OK: ok unlimited, ok 1/5 HOUR"),
            (&["gold=a", "trial=a"], 1, "OK: ok 0/5 HOUR, ok unlimited"),
            (&["user=a"], 2, "OK: ok 0/2 HOUR"),
            // `gold` is replaced, but still replaces `base`.
            (
                &["user=a", "gold=a", "staff=a"],
                1,
                "OK: ok unlimited, ok unlimited, ok unlimited",
            ),
            // A limit override neither replaces nor is replaced.
            (
                &["user=a", "gold=a limit:9:3"],
                1,
                "OVER: over 0/2 HOUR, ok 9/9 HOUR",
            ),
            (
                &["user=a limit:9:3", "gold=b"],
                1,
                "OK: ok 8/9 HOUR, ok 4/5 HOUR",
            ),
        ],
    )
    .await;
}

#[tokio::test]
async fn a_range_matches_the_addresses_in_it() {
    let node = TestNode::start(RULES).await;
    assert_steps(
        &node,
        &[
            (&["remote_address=10.9.1.2"], 3, "OK: ok unlimited"),
            (&["remote_address=10.16.0.0"], 1, "OK: ok 1/2 HOUR"),
            // Rules see the address, not the prefix that it is counted under.
            (&["remote_address=2001:db8::af"], 1, "OVER: over 0/0 DAY"),
            (&["remote_address=2001:db8::b0"], 1, "OK: ok 1/2 HOUR"),
        ],
    )
    .await;
}

#[tokio::test]
async fn ipv6_addresses_are_counted_by_prefix_in_every_kind_of_key() {
    for (setting, elsewhere) in [
        ("", "2001:db8:0:1::1"),
        ("ipv6_prefix = 48", "2001:db8:1::1"),
    ] {
        let node = TestNode::start(&format!("{setting}\n{RULES}")).await;
        let neighbour = if setting.is_empty() {
            "2001:DB8::3"
        } else {
            "2001:db8:0:ffff::3"
        };
        for descriptor in ["remote_address=@", "path=/ client=@", "ip=@ limit:2:3"] {
            for (address, expected) in [
                ("2001:db8::1", "OK: ok 1/2 HOUR"),
                ("2001:db8::2", "OK: ok 0/2 HOUR"),
                (neighbour, "OVER: over 0/2 HOUR"),
                (elsewhere, "OK: ok 1/2 HOUR"),
                ("192.0.2.1", "OK: ok 1/2 HOUR"),
                ("::ffff:192.0.2.1", "OK: ok 0/2 HOUR"),
            ] {
                let descriptor = descriptor.replace('@', address);
                assert_steps(&node, &[(&[&descriptor], 1, expected)]).await;
            }
        }
    }
}

#[tokio::test]
async fn the_sample_rules_count_an_ipv6_network_as_one_client() {
    let node = TestNode::start(include_str!("../../../../../config/limits.toml")).await;
    let login = |host: u32| format!("generic_key=login remote_address=2001:db8::{host}");
    assert_steps(
        &node,
        &[
            (&[&login(1)], 3, "OK: ok 2/5 MINUTE"),
            (&[&login(2)], 2, "OK: ok 0/5 MINUTE"),
            (&[&login(3)], 1, "OVER: over 0/5 MINUTE"),
        ],
    )
    .await;
}

#[tokio::test]
async fn unlimited_and_blocked_overrides_are_reported_like_such_rules() {
    let overrides = r#"
        [policy.two.override]
        "192.0.2.0/24" = "unlimited"
        "2001:db8:bad::/48" = "blocked"
        [policy.five]
        limit = "blocked"
        shadow = true
    "#;
    let rules = &RULES[RULES.find("[[envoy]]").unwrap()..];
    let node = TestNode::start(&format!("[policy.two]\nlimit = '2/hour'{overrides}{rules}")).await;
    assert_steps(
        &node,
        &[
            (&["remote_address=192.0.2.9"], 3, "OK: ok unlimited"),
            (&["remote_address=2001:db8:bad::1"], 1, "OVER: over 0/0 DAY"),
            // The policy file blocks a key in shadow mode too.
            (&["login=a"], 1, "OVER: over 0/0 DAY"),
        ],
    )
    .await;
}

#[tokio::test]
async fn a_credential_has_one_count_and_is_refused_if_ambiguous() {
    let node = TestNode::start(RULES).await;
    assert_steps(
        &node,
        &[
            (&["user=Bearer\ta"], 1, "OK: ok 1/2 HOUR"),
            (&["user=bearer\t\ta"], 1, "OK: ok 0/2 HOUR"),
            (&["user=Bearer\ta\tb"], 1, "OVER: over"),
            (&["authorization=Key\ta limit:9:3"], 1, "OK: ok 8/9 HOUR"),
            (&["authorization=KEY\ta limit:9:3"], 1, "OK: ok 7/9 HOUR"),
            // No rule counts this descriptor, so it needs no key.
            (&["authorization=Digest\ta,b"], 1, "OK: ok"),
        ],
    )
    .await;
}

#[tokio::test]
async fn an_authorization_matters_only_where_it_is_counted() {
    let limits = r#"
        policy.two.limit = "2/hour"
        [[envoy]]
        domain = "edge"
        rule = [
            { match = [{ key = "user" }], policy = "two" },
            { match = [{ key = "user" }, { key = "authorization" }], policy = "two", key = "{user}" },
            { match = [{ key = "authorization" }], unlimited = true },
            { match = [{ key = "authorization", value = "Basic" }], blocked = true },
        ]
    "#;
    let node = TestNode::start(limits).await;
    assert_steps(
        &node,
        &[
            (&["user=a authorization=Digest\ta,b"], 1, "OK: ok 1/2 HOUR"),
            (&["user=a authorization=Bearer"], 1, "OK: ok 0/2 HOUR"),
            (&["authorization=Bearer"], 1, "OK: ok"),
            (&["authorization=Basic"], 1, "OVER: over 0/0 DAY"),
        ],
    )
    .await;
}
