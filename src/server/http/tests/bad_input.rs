//! Invalid and oversized requests.

use super::*;

fn limits_with(change: impl FnOnce(&mut HttpLimits)) -> HttpLimits {
    let mut limits = HttpLimits::default();
    change(&mut limits);
    limits
}

#[tokio::test]
async fn slow_or_oversized_body_is_rejected() {
    let limits = limits_with(|limits| limits.body_timeout = Duration::from_millis(20));
    let server = TestServer::with(&settings(), limits).await;
    let start =
        "POST /v1/check/free?key=a HTTP/1.1\r\nHost: h\r\nContent-Type: application/json\r\n";
    let mut slow = server.connect().await;
    let slow = slow
        .request(&format!("{start}Content-Length: 10\r\n\r\n{{"))
        .await;
    assert_eq!((slow.status, slow.code().as_str()), (408, "body-timeout"));

    let server = TestServer::start().await;
    let mut long = server.connect().await;
    let long = long
        .request(&format!("{start}Content-Length: 65537\r\n\r\n"))
        .await;
    assert_eq!((long.status, long.code().as_str()), (413, "body-too-large"));

    let mut chunked = server.connect().await;
    chunked
        .send(format!("{start}Transfer-Encoding: chunked\r\n\r\n").as_bytes())
        .await;
    let chunk = [b"4000\r\n", &[b' '; 0x4000][..], b"\r\n"].concat();
    for _ in 0..5 {
        chunked.send(&chunk).await;
    }
    let chunked = chunked.reply(false).await.unwrap();
    assert_eq!(
        (chunked.status, chunked.code().as_str()),
        (413, "body-too-large")
    );
    assert!(
        server.backend.batches().is_empty(),
        "nothing reaches the backend"
    );
}

#[tokio::test]
async fn oversized_or_malformed_head_is_rejected() {
    let server = TestServer::start().await;
    let long = format!("X-Long: {}", "a".repeat(1 << 20));
    let mut connection = server.connect().await;
    let request = bodiless("GET /v1/check/free?key=a", &[&long]);
    // The server may close the connection before the write completes.
    connection.stream.write_all(request.as_bytes()).await.ok();
    let received = connection.closed().await;
    assert!(
        received.is_empty() || received.starts_with(b"HTTP/1.1 431 "),
        "{received:?}"
    );
    let many: Vec<_> = (0..101).map(|n| format!("X-{n}: a")).collect();
    let many: Vec<_> = many.iter().map(String::as_str).collect();
    assert_eq!(
        server
            .request(&bodiless("GET /healthz", &many))
            .await
            .status,
        431
    );
    for malformed in [
        "GET / HTTP/9.9\r\n\r\n",
        "\0\0\0\0",
        "GET /healthz HTTP/1.1\r\nbad header\r\n\r\n",
    ] {
        let mut connection = server.connect().await;
        connection.send(malformed.as_bytes()).await;
        connection.stream.shutdown().await.ok();
        let received = connection.closed().await;
        assert!(
            received.is_empty() || received.starts_with(b"HTTP/1.1 400 "),
            "{malformed}: {received:?}"
        );
    }
    assert_eq!(
        server.request(&bodiless("GET /healthz", &[])).await.status,
        200
    );
}

#[tokio::test]
async fn unknown_content_types_methods_and_paths_are_rejected() {
    let server = TestServer::start().await;
    let body = r#"{"key":"a"}"#;
    for (content_type, expected) in [
        ("application/json", 200),
        ("Application/JSON; charset=utf-8", 200),
        ("text/plain", 415),
        ("application/jsonp", 415),
        ("application/x-www-form-urlencoded", 415),
        ("", 415),
    ] {
        let head = format!("Content-Type: {content_type}");
        let reply = server
            .request(&with_body("POST /v1/check/free", &head, body))
            .await;
        assert_eq!(reply.status, expected, "{content_type}");
        if expected == 415 {
            assert_eq!(reply.code(), "unsupported-media-type");
            assert_eq!(reply.header("accept"), Some("application/json"));
        }
    }
    for (start, status, allow) in [
        ("PUT /v1/check/free?key=a", 405, Some("GET, HEAD, POST")),
        ("GET /v1/check", 405, Some("POST")),
        ("PATCH /v1/keys/free/a", 405, Some("GET, PUT, DELETE")),
        ("HEAD /v1/keys/free/a", 405, Some("GET, PUT, DELETE")),
        ("POST /healthz", 405, Some("GET, HEAD")),
        ("HEAD /healthz", 200, None),
        ("GET /v1/keys/free/", 404, None),
        ("GET /v1/reservations/t", 405, Some("DELETE")),
        ("GET /v1/check/", 404, None),
        ("POST /", 405, Some("GET, HEAD")),
        ("PUT /json", 405, Some("POST")),
        ("GET /v2", 404, None),
        ("OPTIONS *", 404, None),
    ] {
        let reply = server.request(&bodiless(start, &[])).await;
        assert_eq!(
            (reply.status, reply.header("allow")),
            (status, allow),
            "{start}"
        );
        if status >= 400 && !start.starts_with("HEAD") {
            reply.code();
        }
    }
    let grpc = server
        .request(&with_body(
            "POST /a.B/C",
            "Content-Type: application/grpc",
            "",
        ))
        .await;
    assert_eq!((grpc.status, grpc.header("grpc-status")), (200, Some("12")));
    assert!(
        server.backend.batches().len() == 2,
        "rejected requests do not reach the backend"
    );
}

#[tokio::test]
async fn json_array_is_not_accepted_as_an_object() {
    let server = TestServer::start().await;
    for (start, body) in [
        ("POST /v1/check/free?key=a", "[null, null]"),
        ("POST /v1/check/free", r#"["a", 3]"#),
        ("POST /v1/check", r#"[[{"policy": "free", "key": "a"}]]"#),
        ("POST /v1/check", r#"{"checks": [["free", "a", 1]]}"#),
    ] {
        let request = with_body(start, "Content-Type: application/json", body);
        let reply = server.request(&request).await;
        assert_eq!(reply.code(), "bad-request", "{body}");
    }
    assert!(
        server.backend.batches().is_empty(),
        "nothing reaches the backend"
    );
}

#[tokio::test]
async fn keys_must_be_valid_utf8() {
    let server = TestServer::start().await;
    for (key, expected) in [
        ("%F0%9F%A6%80", Some(4)),
        ("%00", Some(1)),
        ("a%26b%3Dc", Some(5)),
        ("..%2F..%2Fetc", Some(9)),
        ("%ff", None),
        ("%C0%AF", None),
        ("%", None),
        ("%0", None),
        ("%zz", None),
    ] {
        let reply = server
            .request(&bodiless(&format!("GET /v1/check/free?key={key}"), &[]))
            .await;
        match expected {
            Some(bytes) => assert_eq!(reply.json()["limit"], bytes, "{key}"),
            None => assert_eq!(reply.code(), "bad-request", "{key}"),
        }
        let start = format!("DELETE /v1/keys/free/{key}");
        let reply = server.request(&bodiless(&start, &[ADMIN])).await;
        assert_eq!(
            reply.status,
            if expected.is_some() { 204 } else { 400 },
            "{key}"
        );
    }
}

#[tokio::test]
async fn deleting_a_pause_is_not_taken_for_the_reset_of_another_key() {
    let node = TestNode::start("policy.api = { limit = \"9/day\", max_pause = \"1h\" }");
    let hour = serde_json::json!({"duration_ms": 3_600_000});
    assert_eq!(node.post("/v1/keys/api/k/pause", &hour).await.status, 200);
    for (start, status) in [
        ("DELETE /v1/keys/api/k/pause", 400),
        ("DELETE /v1/keys/api/a/b/pause", 400),
        ("DELETE /v1/keys/api/pause", 204),
        ("DELETE /v1/keys/api/k%2Fpause", 204),
        ("DELETE /v1/keys/api?key=k/pause", 204),
        ("DELETE /v1/overrides/api/k?layer=block", 204),
        ("GET /v1/check/api?key=k", 200),
    ] {
        assert_eq!(node.send(start, &[ADMIN]).await.status, status, "{start}");
    }
}
