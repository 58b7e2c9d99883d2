//! Reading and replacing the policy file of a real node.

use serde_json::json;

use super::*;

const POLICIES: &str = "policy.api.limit = \"3/hour\"\n";

async fn get(node: &TestNode) -> (String, String) {
    let reply = node.send("GET /v1/policies", &[ADMIN]).await;
    assert_eq!(reply.header("content-type"), Some("application/toml"));
    let tag = reply.header("etag").unwrap().to_owned();
    (tag, String::from_utf8(reply.body).unwrap())
}

async fn put(node: &TestNode, if_match: &str, text: &str) -> Reply {
    let head = format!("{ADMIN}\r\nIf-Match: {if_match}");
    node.request(&with_body("PUT /v1/policies", &head, text))
        .await
}

#[tokio::test]
async fn only_the_version_that_was_read_is_replaced() {
    let node = TestNode::start(POLICIES);
    let (tag, text) = get(&node).await;
    // Longer than the body of a check may be.
    let comment = "# a comment\n".repeat(10_000);
    let edited = format!("{comment}{text}\n[policy.new]\nlimit = \"7/hour\"\n");
    let applied = put(&node, &tag, &edited).await;
    assert_eq!(applied.status, 200);
    let new_tag = applied.header("etag").unwrap().to_owned();
    assert_ne!(new_tag, tag);
    let check = node.send("GET /v1/check/new?key=k", &[]).await;
    assert_eq!(check.json()["limit"], 7);

    for stale in [&tag, &format!("W/{new_tag}"), "\"\"", "other"] {
        let reply = put(&node, stale, POLICIES).await;
        let expected = (412, "policies-changed");
        assert_eq!((reply.status, reply.code().as_str()), expected, "{stale}");
    }
    let unconditional = with_body("PUT /v1/policies", ADMIN, POLICIES);
    let reply = node.request(&unconditional).await;
    let expected = (428, "if-match-required");
    assert_eq!((reply.status, reply.code().as_str()), expected);
    assert_eq!(get(&node).await, (new_tag.clone(), edited.clone()));

    let either = format!("{tag}, {new_tag}");
    assert_eq!(put(&node, &either, POLICIES).await.status, 200);
    assert_eq!(put(&node, "*", &edited).await.status, 200);
}

#[tokio::test]
async fn one_of_several_concurrent_changes_wins() {
    let node = TestNode::start(POLICIES);
    let (tag, _) = get(&node).await;
    let texts = [4, 5, 6, 7].map(|permits| format!("policy.api.limit = \"{permits}/hour\""));
    let puts = texts.iter().map(|text| put(&node, &tag, text));
    let replies = futures_util::future::join_all(puts).await;
    let mut statuses: Vec<_> = replies.iter().map(|reply| reply.status).collect();
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 412, 412, 412]);
}

#[tokio::test]
async fn the_last_twenty_versions_are_kept() {
    let node = TestNode::start(POLICIES);
    // Version 2 takes several commits, and version 23 reuses its rows.
    let text = |version: usize| {
        let padding = " ".repeat(if version % 10 == 2 { 300_000 } else { 0 });
        format!("#{padding}\npolicy.api.limit = \"{version}/min\"")
    };
    for version in 2..=24 {
        assert_eq!(put(&node, "*", &text(version)).await.status, 200);
    }

    let history = node.send("GET /v1/policies/history", &[ADMIN]).await.json();
    let entries = history["versions"].as_array().unwrap();
    assert_eq!(entries.len(), 20);
    assert_eq!(entries[0]["etag"], get(&node).await.0);
    for (entry, version) in entries.iter().zip((5..=24).rev()) {
        assert_eq!(entry["version"], version);
        let request = format!("GET /v1/policies/history/{version}");
        let reply = node.send(&request, &[ADMIN]).await;
        assert!(reply.body == text(version).as_bytes(), "version {version}");
    }
    for unknown in ["4", "25", "latest"] {
        let request = format!("GET /v1/policies/history/{unknown}");
        assert_eq!(node.send(&request, &[ADMIN]).await.status, 404);
    }
    for request in ["GET /v1/policies/history", "GET /v1/policies/history/24"] {
        assert_eq!(node.send(request, &[]).await.status, 401);
    }
}

#[tokio::test]
async fn invalid_file_is_rejected_with_all_errors() {
    let node = TestNode::start(POLICIES);
    let before = get(&node).await;
    let two_errors = "[policy.a]\nlimit = \"often\"\n[policy.b]\nlimit = \"1/s\"\nshadw = true\n";
    for (text, positions) in [
        (two_errors, json!([[2, 9], [5, 1]])),
        ("", json!([[null, null]])),
    ] {
        let reply = put(&node, &before.0, text).await;
        let expected = (422, "invalid-policies");
        assert_eq!((reply.status, reply.code().as_str()), expected);
        let body = reply.json();
        let errors = body["errors"].as_array().unwrap().iter();
        let found = errors.map(|error| json!([error["line"], error["column"]]));
        assert_eq!(found.collect::<Value>(), positions, "{body}");
    }
    assert_eq!(get(&node).await, before);
}

#[tokio::test]
async fn unknown_parameters_are_rejected() {
    let node = TestNode::start(POLICIES);
    let before = get(&node).await;
    let head = format!("{ADMIN}\r\nIf-Match: *");
    for start in [
        "PUT /v1/policies?dry_run=1",
        "PUT /v1/policies?policy=new",
        "GET /v1/policies?version=1",
        "GET /v1/policies/history?limit=1",
    ] {
        let request = with_body(start, &head, "policy.new.limit = \"1/s\"");
        assert_eq!(node.request(&request).await.status, 400, "{start}");
    }
    assert_eq!(get(&node).await, before);
}
