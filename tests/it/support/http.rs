//! Minimal HTTP/1.1 clients: blocking functions that open one connection per request, and an
//! asynchronous [`Connection`] that is kept alive.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};

use super::timeouts::OUTER_TIMEOUT;

/// An HTTP response.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    /// The status line and headers, in lower case.
    pub(crate) head: String,
    pub(crate) body: String,
}

impl Reply {
    fn parse(response: &str) -> std::io::Result<Self> {
        let broken = || std::io::Error::other(format!("invalid HTTP response: {response:?}"));
        let (head, body) = response.split_once("\r\n\r\n").ok_or_else(broken)?;
        let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
        Ok(Self {
            status: status.ok_or_else(broken)?,
            head: head.to_lowercase(),
            body: body.to_owned(),
        })
    }

    /// Parses the body as JSON.
    pub(crate) fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| unreachable!("{error} in {self:?}"))
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head
            .lines()
            .filter_map(|line| line.split_once(':'))
            .find(|(header, _)| *header == name)
            .map(|(_, value)| value.trim())
    }

    /// Parses a header as an integer.
    pub(crate) fn number(&self, name: &str) -> u64 {
        self.header(name)
            .and_then(|value| value.parse().ok())
            .unwrap_or_else(|| unreachable!("{name} is not a number in {self:?}"))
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
    stream.set_read_timeout(Some(OUTER_TIMEOUT))?;
    stream.set_write_timeout(Some(OUTER_TIMEOUT))?;
    let headers = [&["Connection: close"], headers].concat();
    stream.write_all(encode(start, &headers, body).as_bytes())?;

    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    Reply::parse(&String::from_utf8_lossy(&response))
}

fn encode(start: &str, headers: &[&str], body: &str) -> String {
    let mut lines = vec![format!("{start} HTTP/1.1"), "Host: test".to_owned()];
    if !body.is_empty() {
        lines.push(format!("Content-Length: {}", body.len()));
    }
    lines.extend(headers.iter().map(|&line| line.to_owned()));
    format!("{}\r\n\r\n{body}", lines.join("\r\n"))
}

/// A persistent connection. Its requests fail once the node has been killed.
#[derive(Debug)]
pub(crate) struct Connection(BufReader<tokio::net::TcpStream>);

impl Connection {
    pub(crate) async fn open(address: SocketAddr) -> Self {
        Self::try_open(address).await.unwrap()
    }

    /// Like [`Self::open`], for a node that may be down.
    pub(crate) async fn try_open(address: SocketAddr) -> std::io::Result<Self> {
        let stream = tokio::net::TcpStream::connect(address).await?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Connects as the host with the IPv4 address `local`.
    pub(crate) async fn open_from(local: IpAddr, address: SocketAddr) -> Self {
        Self::try_open_from(local, address).await.unwrap()
    }

    /// Like [`Self::open_from`], for a server that may be down or flooded.
    pub(crate) async fn try_open_from(local: IpAddr, address: SocketAddr) -> std::io::Result<Self> {
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((local, 0).into())?;
        Ok(Self(BufReader::new(socket.connect(address).await?)))
    }

    pub(crate) async fn get(&mut self, path: &str) -> std::io::Result<Reply> {
        self.send(&format!("GET {path}"), &[], "").await
    }

    pub(crate) async fn post(
        &mut self,
        path: &str,
        body: &serde_json::Value,
    ) -> std::io::Result<Reply> {
        let headers = ["Content-Type: application/json"];
        self.send(&format!("POST {path}"), &headers, &body.to_string())
            .await
    }

    /// Sends a request. `start` is its method and path, such as `"POST /"`.
    pub(crate) async fn send(
        &mut self,
        start: &str,
        headers: &[&str],
        body: &str,
    ) -> std::io::Result<Reply> {
        self.write_request(start, headers, body).await?;
        self.read_reply().await
    }

    /// The first half of [`Self::send`], which does not need the node to run.
    pub(crate) async fn write_request(
        &mut self,
        start: &str,
        headers: &[&str],
        body: &str,
    ) -> std::io::Result<()> {
        let request = encode(start, headers, body);
        self.0.write_all(request.as_bytes()).await
    }

    /// The second half of [`Self::send`].
    pub(crate) async fn read_reply(&mut self) -> std::io::Result<Reply> {
        tokio::time::timeout(OUTER_TIMEOUT, self.read_head_and_body()).await?
    }

    /// Reads until the server closes the connection. A chunked body keeps its framing.
    pub(crate) async fn read_last_reply(mut self) -> std::io::Result<Reply> {
        let mut response = Vec::new();
        tokio::time::timeout(OUTER_TIMEOUT, self.0.read_to_end(&mut response)).await??;
        Reply::parse(&String::from_utf8_lossy(&response))
    }

    async fn read_head_and_body(&mut self) -> std::io::Result<Reply> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if self.0.read_line(&mut head).await? == 0 {
                break;
            }
        }
        let mut reply = Reply::parse(&head)?;

        let length = reply.header("content-length");
        let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
        self.0.read_exact(&mut body).await?;
        reply.body = String::from_utf8_lossy(&body).into_owned();
        Ok(reply)
    }
}
