//! Protocol errors, incomplete commands and clients that do not read.

use super::*;
use crate::resp::codec::MAX_INLINE_BYTES;

#[tokio::test]
async fn protocol_error_is_reported_after_earlier_replies_and_closes() {
    let server = TestServer::start(ServerLimits::default(), None).await;
    let long = vec![b'x'; 300 * 1024];
    let cases: [(&[u8], &str); 5] = [
        (
            b"*1\r\n:1\r\n",
            "expected '$'; a command is an array of bulk strings",
        ),
        (
            b"*65\r\n",
            "invalid multibulk length; a command has at most 64 arguments",
        ),
        (b"ECHO \"a\n", "unbalanced quotes in request"),
        (&long, "too big inline request; the maximum is 65536 bytes"),
        (
            b"POST / HTTP/1.1\r\n\r\nRATELIMIT free k\r\n",
            "received an HTTP request on the Redis protocol port",
        ),
    ];
    for (input, reason) in cases {
        let input = [b"PING\r\n", input].concat();
        let expected = format!("+PONG\r\n-ERR Protocol error: {reason}\r\nclosed");
        assert_eq!(server.replies(&input).await, expected);
    }
    assert!(server.backend.batches.lock().is_empty());
}

#[tokio::test]
async fn checks_before_a_protocol_error_are_still_decided() {
    let server = TestServer::start(ServerLimits::default(), None).await;
    let replies = server.replies(b"RATELIMIT free k\r\n*x\r\n").await;
    assert!(replies.starts_with("*5\r\n:0\r\n:1\r\n:0\r\n:-1\r\n:0\r\n-ERR Protocol error"));
}

#[tokio::test]
async fn incomplete_command_and_missing_token_time_out() {
    let limits = ServerLimits {
        slow_frame_timeout: Duration::from_millis(20),
        hello_timeout: Duration::from_millis(20),
        ..ServerLimits::default()
    };
    let server = TestServer::start(limits, None).await;
    let mut slow = server.connect().await;
    let mut idle = server.connect().await;
    slow.write_all(b"PING\r\n*1\r\n$4\r\nPI").await.unwrap();
    let mut received = String::new();
    slow.read_to_string(&mut received).await.unwrap();
    assert_eq!(received, "+PONG\r\n");
    assert_eq!(
        exchange(&mut idle, b"PING\r\n").await,
        "+PONG\r\n",
        "an idle connection stays open"
    );

    let protected = TestServer::start(limits, Some("open-sesame-0123")).await;
    let mut anonymous = protected.connect().await;
    let mut authenticated = protected.connect().await;
    assert_eq!(
        exchange(&mut authenticated, b"AUTH open-sesame-0123\r\n").await,
        "+OK\r\n"
    );
    assert_eq!(anonymous.read(&mut [0; 1]).await.unwrap(), 0);
    assert_eq!(exchange(&mut authenticated, b"PING\r\n").await, "+PONG\r\n");
}

#[tokio::test]
async fn slow_reader_is_closed() {
    let limits = ServerLimits {
        slow_reader_timeout: Duration::from_millis(20),
        ..ServerLimits::default()
    };
    let server = TestServer::start(limits, None).await;
    let mut stream = server.connect().await;
    let argument = "x".repeat(MAX_INLINE_BYTES - 100);
    let input = format!("ECHO {argument}\r\n");
    let mut sent = 0_usize;
    while stream.write_all(input.as_bytes()).await.is_ok() {
        sent += input.len();
        assert!(sent < 1 << 30, "the connection was never closed");
    }
    assert_eq!(
        server.replies(b"PING\r\n").await,
        "+PONG\r\n",
        "other connections are unaffected"
    );
}
