//! Serves `GET /v1/check/{policy}?key=…` over HTTP/1.1 without hyper and axum, which cost more than
//! the check.
//!
//! A connection stays here as long as it sends only such requests. Anything else, including an
//! incomplete request, is handed to hyper together with the rest of the connection. The fast path
//! therefore never rejects a request, and both paths produce their responses with
//! [`CheckApi::decide`].

use std::borrow::Cow;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use httparse::{EMPTY_HEADER, Header, Status};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::time::sleep;

use super::api::CheckApi;
use super::request::{Param, QueryParams, decode_path};
use super::response::{ApiError, BufferedResponse, HttpCounters};
use crate::engine::CheckMode;
use crate::server::shutdown::ShutdownSignal;
use crate::server::tcp::write_responses;

/// Size of the read buffer. A longer request head goes to hyper.
const READ_BUFFER_BYTES: usize = 4096;

/// A request with more headers goes to hyper.
const MAX_HEADERS: usize = 32;

/// Idleness is sampled this many times per idle timeout, so that requests need not reset a timer.
const TICKS_PER_IDLE_TIMEOUT: u32 = 4;

/// Headers that affect framing or the protocol.
const FRAMING_HEADERS: [&str; 4] = ["content-length", "expect", "transfer-encoding", "upgrade"];

#[derive(Debug)]
pub(super) struct FastPath {
    api: Arc<CheckApi>,
    counters: Arc<HttpCounters>,
    idle_timeout: Duration,
    wall_ms: fn() -> u64,
}

impl FastPath {
    pub(super) const fn new(
        api: Arc<CheckApi>,
        counters: Arc<HttpCounters>,
        idle_timeout: Duration,
        wall_ms: fn() -> u64,
    ) -> Self {
        Self {
            api,
            counters,
            idle_timeout,
            wall_ms,
        }
    }

    /// Serves simple checks until another kind of request arrives or `shutdown` is triggered.
    ///
    /// Returns the bytes that were read but not handled, or `None` if the connection is finished.
    pub(super) async fn serve(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        peer: SocketAddr,
        shutdown: &ShutdownSignal,
    ) -> Option<Vec<u8>> {
        let mut input = Vec::with_capacity(READ_BUFFER_BYTES);
        let mut output = Vec::new();
        let mut date = CachedDate::default();
        let tick_interval = self.idle_timeout / TICKS_PER_IDLE_TIMEOUT;
        let mut tick = pin!(sleep(tick_interval));
        let mut idle_ticks = 0;
        let mut shutting_down = pin!(shutdown.triggered());
        // Reads have priority below, so a busy client could starve the shutdown branch.
        while input.is_empty() && !shutdown.is_triggered() {
            // All branches are cancel safe.
            tokio::select! {
                biased;
                read = stream.read_buf(&mut input) => if !matches!(read, Ok(1..)) {
                    return None;
                },
                () = &mut shutting_down => break,
                () = &mut tick => {
                    if idle_ticks == TICKS_PER_IDLE_TIMEOUT {
                        return None;
                    }
                    idle_ticks += 1;
                    tick.set(sleep(tick_interval));
                }
            }
            while let Some(check) = SimpleCheck::parse(&input) {
                idle_ticks = 0;
                let response = self.respond(&check).await;
                let length = check.length;
                input.drain(..length);
                let date = date.format((self.wall_ms)());
                encode_response(&response, date, shutdown.is_triggered(), &mut output);
            }
            let admission = self.api.dispatcher().admission();
            write_responses(stream, peer.ip(), &output, admission)
                .await
                .ok()?;
            output.clear();
        }
        Some(input)
    }

    async fn respond(&self, check: &SimpleCheck<'_>) -> BufferedResponse {
        let response = self
            .api
            .decide(
                &check.policy,
                &check.key,
                check.cost,
                CheckMode::Consume,
                None,
            )
            .await
            .unwrap_or_else(ApiError::into_http);
        self.counters.record_response(&response);
        response
    }
}

/// A request that the fast path can serve.
#[derive(Debug, PartialEq, Eq)]
struct SimpleCheck<'a> {
    policy: Cow<'a, str>,
    key: Cow<'a, str>,
    cost: Option<u64>,
    /// The length of the request in bytes.
    length: usize,
}

impl<'a> SimpleCheck<'a> {
    /// Parses the request at the start of `bytes`, if it is complete and unambiguously a simple
    /// check.
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let mut headers = [EMPTY_HEADER; MAX_HEADERS];
        let mut request = httparse::Request::new(&mut headers);
        let Ok(Status::Complete(length)) = request.parse(bytes) else {
            return None;
        };
        if (request.method, request.version) != (Some("GET"), Some(1))
            || request.headers.iter().any(needs_hyper)
        {
            return None;
        }
        let (policy, query) = request.path?.strip_prefix("/v1/check/")?.split_once('?')?;
        let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~%+:,@=&".contains(&byte);
        if policy.is_empty() || !policy.bytes().chain(query.bytes()).all(is_safe) {
            return None;
        }
        let query = QueryParams::parse(Some(query), &[Param::Key, Param::Cost]).ok()?;
        Some(Self {
            policy: decode_path(policy).ok()?,
            key: query.key?,
            cost: query.cost,
            length,
        })
    }
}

fn needs_hyper(header: &Header<'_>) -> bool {
    let is_named = |name: &str| header.name.eq_ignore_ascii_case(name);
    FRAMING_HEADERS.into_iter().any(is_named)
        || is_named("connection") && !header.value.eq_ignore_ascii_case(b"keep-alive")
        || cfg!(feature = "otlp") && is_named("traceparent")
}

/// Appends `response` in HTTP/1.1 format, with `Connection: close` if `close` is set.
fn encode_response(response: &BufferedResponse, date: &str, close: bool, output: &mut Vec<u8>) {
    let (status, body) = (response.status(), response.body());
    let reason = status.canonical_reason().unwrap_or("-");
    for part in ["HTTP/1.1 ", status.as_str(), " ", reason] {
        output.extend_from_slice(part.as_bytes());
    }
    let mut header = |name: &str, value: &[u8]| {
        for part in [b"\r\n", name.as_bytes(), b": ", value] {
            output.extend_from_slice(part);
        }
    };
    for (name, value) in response.headers() {
        header(name.as_str(), value.as_bytes());
    }
    header(
        "content-length",
        itoa::Buffer::new().format(body.len()).as_bytes(),
    );
    header("date", date.as_bytes());
    if close {
        header("connection", b"close");
    }
    output.extend_from_slice(b"\r\n\r\n");
    output.extend_from_slice(body);
}

/// The value of the `Date` header, formatted at most once per second.
#[derive(Debug, Default)]
struct CachedDate {
    second: u64,
    text: String,
}

impl CachedDate {
    fn format(&mut self, wall_ms: u64) -> &str {
        let second = wall_ms / 1000;
        if self.second != second || self.text.is_empty() {
            self.second = second;
            self.text =
                httpdate::fmt_http_date(SystemTime::UNIX_EPOCH + Duration::from_secs(second));
        }
        &self.text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a request that is followed by the beginning of another.
    fn pipelined(request_line: &str, headers: &str) -> Vec<u8> {
        format!("{request_line} HTTP/1.1\r\n{headers}\r\nGET / HTTP/1.1").into_bytes()
    }

    #[test]
    fn only_unambiguous_checks_take_the_fast_path() {
        let request_line = "GET /v1/check/a%20b?key=c+d&cost=2";
        let headers = "Host: h\r\nconnection: Keep-Alive\r\nUser-Agent: \"x\"\r\n";
        let expected = SimpleCheck {
            policy: "a b".into(),
            key: "c d".into(),
            cost: Some(2),
            length: request_line.len() + headers.len() + " HTTP/1.1\r\n\r\n".len(),
        };
        let request = pipelined(request_line, headers);
        assert_eq!(SimpleCheck::parse(&request), Some(expected));
        for headers in [
            "Connection: close\r\n",
            "Connection: Upgrade\r\n",
            "Content-Length: 0\r\n",
            "Transfer-Encoding: chunked\r\n",
            "Bad Name: 1\r\n",
            &"A: b\r\n".repeat(MAX_HEADERS + 1),
        ] {
            let request = pipelined(request_line, headers);
            assert_eq!(SimpleCheck::parse(&request), None, "{headers}");
        }
        for request_line in [
            "POST /v1/check/a?key=b",
            "GET /v1/check/a",
            "GET /v1/check/a?cost=1",
            "GET /v1/check/a/b?key=c",
            "GET /v1/check/?key=c",
            "GET /v1/check/a?key=b&key=c",
            "GET /v1/check/a?key=b#c",
            "GET /v1/check/a?key=b&timeout_ms=5",
            "GET /v1/check/a?key=%ff",
            "GET /v1/keys/a?key=b",
            "GET http://h/v1/check/a?key=b",
        ] {
            let request = pipelined(request_line, "");
            assert_eq!(SimpleCheck::parse(&request), None, "{request_line}");
        }
        let complete = b"GET /v1/check/a?key=b HTTP/1.1\r\n\r\n";
        assert!(SimpleCheck::parse(complete).is_some());
        assert_eq!(SimpleCheck::parse(&complete[..complete.len() - 1]), None);
    }
}
