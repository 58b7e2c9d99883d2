//! The short way of plain checks, `GET /v1/check/{policy}?key=…`, which is all that most proxies ask:
//! to take them apart and put them together in full generality takes longer than to decide them.
//!
//! Every connection begins here, and stays for as long as it asks nothing else. What does not come
//! whole, or is not surely plain, goes on to [`super::connection`], with all that follows it: nothing is
//! refused here, and the answers are those of the long way ([`Edge::check`]).

use std::borrow::Cow;
use std::io::Cursor;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::{Duration, SystemTime};

use axum::response::Response;
use httparse::{EMPTY_HEADER, Header, Status};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, split};
use tokio::time::sleep;

use super::edge::Edge;
use super::problem::ApiError;
use super::query::{Parameter, Parameters, Space, decode};
use crate::server::Backend;
use crate::server::pieces::write_responses;

/// Room for what is read at once; a longer head is not plain.
const READ_BYTES: usize = 4096;

/// Most headers of a plain request.
const HEADERS_MAX: usize = 32;

/// How often an idle connection is looked at before its time is up: a request need not set a timer.
const IDLE_LOOKS: u32 = 4;

/// Headers that change what a request means.
const MEANING: [&str; 4] = ["content-length", "expect", "transfer-encoding", "upgrade"];

/// A request that says no more than this.
#[derive(Debug, PartialEq, Eq)]
struct Plain<'a> {
    policy: Cow<'a, str>,
    key: Cow<'a, str>,
    cost: Option<u64>,
    /// Length of the request.
    bytes: usize,
}

/// Answers plain checks until something else comes, and returns the stream's halves with that. `None`:
/// the connection is over.
pub(super) async fn serve<S, T>(
    (mut stream, peer): (T, SocketAddr),
    edge: &Edge<S>,
) -> Option<(
    impl AsyncRead + Unpin + Send + 'static + use<S, T>,
    impl AsyncWrite + Unpin + Send + 'static + use<S, T>,
)>
where
    S: Backend,
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut input = Vec::with_capacity(READ_BYTES);
    let mut out = Vec::new();
    let mut date = Date::default();
    let between_looks = edge.rules.bounds.idle_timeout / IDLE_LOOKS;
    let (mut stop, mut look) = (pin!(edge.stopping.triggered()), pin!(sleep(between_looks)));
    let mut idle_looks = 0;
    // A client that never stops sending would keep `stop` from being looked at.
    while input.is_empty() && !edge.stopping.is_triggered() {
        // Every branch is cancel safe: what is read is in the buffer, `begun` and timers are.
        tokio::select! {
            biased;
            read = stream.read_buf(&mut input) => if !matches!(read, Ok(1..)) {
                return None;
            },
            () = stop.as_mut() => break,
            () = look.as_mut() => {
                if idle_looks == IDLE_LOOKS {
                    return None;
                }
                idle_looks += 1;
                look.set(sleep(between_looks));
            }
        }
        while let Some(plain) = Plain::read(&input) {
            idle_looks = 0;
            let response = answer(edge, &plain).await;
            let taken = plain.bytes;
            input.drain(..taken);
            let date = date.at((edge.rules.wall_ms)());
            write(&response, (date, edge.stopping.is_triggered()), &mut out);
        }
        write_responses((&mut stream, peer.ip()), &out, edge.desk.admission())
            .await
            .ok()?;
        out.clear();
    }
    let (read, write) = split(stream);
    Some((Cursor::new(input).chain(read), write))
}

async fn answer<S: Backend>(edge: &Edge<S>, plain: &Plain<'_>) -> Response<Vec<u8>> {
    let target = (&*plain.policy, &*plain.key);
    let response = edge.check(target, plain.cost, edge.rules.timeout).await;
    let response = response.unwrap_or_else(ApiError::into_http);
    edge.rules.counts.answered(&response);
    response
}

impl<'a> Plain<'a> {
    /// The request at the beginning of `bytes`, if it is whole and plain.
    fn read(bytes: &'a [u8]) -> Option<Self> {
        let mut headers = [EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        let Ok(Status::Complete(length)) = request.parse(bytes) else {
            return None;
        };
        if (request.method, request.version) != (Some("GET"), Some(1))
            || request.headers.iter().any(changes_meaning)
        {
            return None;
        }
        let target = request.path?.strip_prefix("/v1/check/")?;
        let (policy, query) = target.split_once('?')?;
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~%+:,@=&".contains(&byte);
        if policy.is_empty() || !policy.bytes().chain(query.bytes()).all(is_plain) {
            return None;
        }
        let parameters = Parameters::read(Some(query), &[Parameter::Key, Parameter::Cost]).ok()?;
        Some(Self {
            policy: decode(policy, Space::Percent20).ok()?,
            key: parameters.key?,
            cost: parameters.cost,
            bytes: length,
        })
    }
}

fn changes_meaning(header: &Header<'_>) -> bool {
    let is = |name: &str| header.name.eq_ignore_ascii_case(name);
    MEANING.iter().any(|name| is(name))
        || is("connection") && !header.value.eq_ignore_ascii_case(b"keep-alive")
        || cfg!(feature = "otlp") && is("traceparent")
}

/// Appends a response; the last one of its connection says so.
fn write(response: &Response<Vec<u8>>, (date, is_last): (&str, bool), out: &mut Vec<u8>) {
    let (status, body) = (response.status(), response.body());
    let reason = status.canonical_reason().unwrap_or("-");
    for part in ["HTTP/1.1 ", status.as_str(), " ", reason] {
        out.extend_from_slice(part.as_bytes());
    }
    let mut put = |name: &str, value: &[u8]| {
        for part in [b"\r\n", name.as_bytes(), b": ", value] {
            out.extend_from_slice(part);
        }
    };
    for (name, value) in response.headers() {
        put(name.as_str(), value.as_bytes());
    }
    put("content-length", body.len().to_string().as_bytes());
    put("date", date.as_bytes());
    if is_last {
        put("connection", b"close");
    }
    out.extend_from_slice(b"\r\n\r\n");
    out.extend_from_slice(body);
}

/// The time as `Date` tells it, made once a second.
#[derive(Debug, Default)]
struct Date {
    second: u64,
    text: String,
}

impl Date {
    fn at(&mut self, wall_ms: u64) -> &str {
        let second = wall_ms / 1000;
        if self.second != second || self.text.is_empty() {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
            *self = Self {
                second,
                text: httpdate::fmt_http_date(time),
            };
        }
        &self.text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(start: &str, headers: &str) -> Option<(String, String, Option<u64>, usize)> {
        let request = format!("{start} HTTP/1.1\r\n{headers}\r\nGET / HTTP/1.1");
        let plain = Plain::read(request.as_bytes())?;
        let Plain { policy, key, .. } = plain;
        Some((policy.into(), key.into(), plain.cost, plain.bytes))
    }

    #[test]
    fn only_what_is_surely_plain_is() {
        let start = "GET /v1/check/a%20b?key=c+d&cost=2";
        let headers = "Host: h\r\nconnection: Keep-Alive\r\nUser-Agent: \"x\"\r\n";
        let length = start.len() + headers.len() + " HTTP/1.1\r\n\r\n".len();
        let expected = ("a b".to_owned(), "c d".to_owned(), Some(2), length);
        assert_eq!(read(start, headers), Some(expected));
        for headers in [
            "Connection: close\r\n",
            "Connection: Upgrade\r\n",
            "Content-Length: 0\r\n",
            "Transfer-Encoding: chunked\r\n",
            "Bad Name: 1\r\n",
            &"A: b\r\n".repeat(HEADERS_MAX + 1),
        ] {
            assert_eq!(read(start, headers), None, "{headers}");
        }
        for start in [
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
            assert_eq!(read(start, ""), None, "{start}");
        }
        let whole = "GET /v1/check/a?key=b HTTP/1.1\r\n\r\n".as_bytes();
        assert!(Plain::read(whole).is_some());
        assert_eq!(Plain::read(&whole[..whole.len() - 1]), None);
    }
}
