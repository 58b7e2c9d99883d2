//! Conditional requests, against a real node.

use futures_util::future::join_all;
use serde_json::json;

use super::*;

const POLICIES: &str = r#"policy.api.limit = "5/hour""#;
const READ: &str = "GET /v1/overrides/api/k?layer=block";
const DELETE: &str = "DELETE /v1/overrides/api/k?layer=block";

async fn block(node: &TestNode, method: &str, note: &str, condition: &str) -> Reply {
    let body = json!({"limits": "blocked", "note": note, "expires_in_ms": 3_600_000});
    let start = format!("{method} /v1/overrides/api/k");
    let head = format!("{JSON}\r\n{ADMIN}\r\n{condition}");
    node.request(&with_body(&start, &head, &body.to_string()))
        .await
}

/// The header that names the key's present block.
async fn if_match(node: &TestNode) -> String {
    let reply = node.send(READ, &[ADMIN]).await;
    format!("If-Match: {}", reply.header("etag").unwrap())
}

#[tokio::test]
async fn a_change_is_refused_unless_the_layer_is_as_it_expects() {
    let node = TestNode::start(POLICIES);
    assert_eq!(block(&node, "PUT", "no", "If-Match: *").await.status, 412);
    assert_eq!(
        block(&node, "PUT", "first", "If-None-Match: *")
            .await
            .status,
        200
    );
    let first = if_match(&node).await;
    assert_eq!(block(&node, "PATCH", "second", &first).await.status, 200);
    let second = if_match(&node).await;

    let weak = second.replace(": ", ": W/");
    for stale in [
        first.as_str(),
        &weak,
        "If-None-Match: *",
        "If-Match: unquoted",
    ] {
        for method in ["PUT", "PATCH"] {
            let reply = block(&node, method, "lost", stale).await;
            assert_eq!(reply.code(), "override-changed", "{method} {stale}");
        }
        assert_eq!(node.send(DELETE, &[ADMIN, stale]).await.status, 412);
    }
    let unsupported = block(&node, "PUT", "lost", "If-None-Match: \"0\"").await;
    assert_eq!(unsupported.status, 400);
    assert_eq!(node.send(READ, &[ADMIN]).await.json()["note"], "second");

    let listing = node.send("GET /v1/overrides", &[ADMIN]).await.json();
    let listed = listing["overrides"][0]["etag"].as_str().unwrap();
    assert_eq!(second, format!("If-Match: {listed}"));
    assert_eq!(node.send(DELETE, &[ADMIN, &second]).await.status, 204);
    assert_eq!(block(&node, "PUT", "again", &second).await.status, 412);
    assert_eq!(node.send(READ, &[ADMIN]).await.status, 404);
}

#[tokio::test]
async fn only_one_of_many_changes_of_the_same_override_is_made() {
    let node = TestNode::start(POLICIES);
    block(&node, "PUT", "original", "If-None-Match: *").await;
    let original = if_match(&node).await;

    let notes: Vec<_> = (0..16).map(|number| format!("admin {number}")).collect();
    let changes = notes
        .iter()
        .map(|note| block(&node, "PUT", note, &original));
    let replies = join_all(changes).await;
    let mut winners = notes
        .iter()
        .zip(&replies)
        .filter(|(_, reply)| reply.status == 200);
    let (note, _) = winners.next().unwrap();
    assert_eq!(winners.count(), 0);
    assert_eq!(node.send(READ, &[ADMIN]).await.json()["note"], **note);
}

#[tokio::test]
async fn a_condition_does_not_stand_in_for_a_token() {
    let node = TestNode::start(POLICIES);
    block(&node, "PUT", "stays", "If-None-Match: *").await;
    assert_eq!(node.send(DELETE, &["If-Match: *"]).await.status, 401);
    assert_eq!(node.send(READ, &[ADMIN]).await.status, 200);
}

#[tokio::test]
async fn a_read_follows_its_conditions() {
    let node = TestNode::start(POLICIES);
    block(&node, "PUT", "first", "If-None-Match: *").await;
    for read in [READ, "GET /v1/policies"] {
        let reply = node.send(read, &[ADMIN]).await;
        let tag = reply.header("etag").unwrap();
        for (conditions, status) in [
            (format!("If-None-Match: {tag}"), 304),
            (format!("If-None-Match: \"0\", W/{tag}"), 304),
            ("If-None-Match: *".to_owned(), 304),
            ("If-None-Match: \"0\"".to_owned(), 200),
            (format!("If-Match: \"0\", {tag}"), 200),
            ("If-Match: *".to_owned(), 200),
            (format!("If-Match: W/{tag}"), 412),
            (format!("If-Match: \"0\"\r\nIf-None-Match: {tag}"), 412),
        ] {
            let reply = node.send(read, &[ADMIN, &conditions]).await;
            assert_eq!(reply.status, status, "{read} {conditions}");
            if status == 304 {
                assert_eq!(reply.header("etag"), Some(tag));
            }
        }
        assert_eq!(node.send(read, &["If-None-Match: *"]).await.status, 401);
    }
}

#[tokio::test]
async fn a_check_ignores_the_conditions_that_a_proxy_passes_on() {
    let node = TestNode::start(POLICIES);
    for condition in ["If-None-Match: *", "If-Match: \"0\""] {
        let reply = node.send("GET /v1/check/api?key=k", &[condition]).await;
        assert_eq!(reply.status, 200, "{condition}");
    }
}

#[tokio::test]
async fn an_upload_of_policies_does_not_ignore_if_none_match() {
    let node = TestNode::start(POLICIES);
    let head = format!("{ADMIN}\r\nIf-Match: *\r\nIf-None-Match: *");
    let upload = with_body("PUT /v1/policies", &head, POLICIES);
    assert_eq!(node.request(&upload).await.status, 400);
}
