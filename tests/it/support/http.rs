//! A minimal HTTP/1.1 client that opens one connection per request.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use super::HANG_TIMEOUT;

/// An HTTP response.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    /// The status line and headers, in lower case.
    pub(crate) head: String,
    pub(crate) body: String,
}

impl Reply {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let mut lines = self.head.lines().filter_map(|line| line.split_once(':'));
        lines
            .find(|(item, _)| *item == name)
            .map(|(_, item)| item.trim())
    }

    /// Parses a header as an integer.
    pub(crate) fn number(&self, name: &str) -> u64 {
        let value = self.header(name);
        let number = value.and_then(|item| item.parse().ok());
        number.unwrap_or_else(|| unreachable!("{name} is not a number in {self:?}"))
    }
}

/// Sends a `GET` with the given extra headers.
pub(crate) fn get(address: SocketAddr, path: &str, headers: &[&str]) -> Reply {
    send(address, &format!("GET {path}"), headers, "")
}

/// Sends a request. `start` is its method and path, such as `"POST /"`.
pub(crate) fn send(address: SocketAddr, start: &str, headers: &[&str], body: &str) -> Reply {
    try_send(address, start, headers, body)
        .unwrap_or_else(|error| unreachable!("{start} at {address}: {error}"))
}

/// Whether an HTTP server responds at this address.
pub(crate) fn is_reachable(address: SocketAddr, path: &str) -> bool {
    try_send(address, &format!("GET {path}"), &[], "").is_ok()
}

/// Like [`send`], but returns connection errors instead of panicking.
pub(crate) fn try_send(
    address: SocketAddr,
    start: &str,
    headers: &[&str],
    body: &str,
) -> std::io::Result<Reply> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(HANG_TIMEOUT))?;
    stream.set_write_timeout(Some(HANG_TIMEOUT.max(Duration::from_secs(1))))?;
    let mut lines = vec![
        format!("{start} HTTP/1.1"),
        "Host: test".to_owned(),
        "Connection: close".to_owned(),
    ];
    if !body.is_empty() {
        lines.push(format!("Content-Length: {}", body.len()));
    }
    lines.extend(headers.iter().map(|&line| line.to_owned()));
    stream.write_all(format!("{}\r\n\r\n{body}", lines.join("\r\n")).as_bytes())?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    let response = String::from_utf8_lossy(&response).into_owned();
    let broken = || std::io::Error::other(format!("invalid HTTP response: {response:?}"));
    let (head, body) = response.split_once("\r\n\r\n").ok_or_else(broken)?;
    let status = head.split(' ').nth(1).and_then(|item| item.parse().ok());
    Ok(Reply {
        status: status.ok_or_else(broken)?,
        head: head.to_lowercase(),
        body: body.to_owned(),
    })
}
