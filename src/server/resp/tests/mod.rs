//! The Redis protocol in front of a toy, over real connections on loopback; and its parser.

mod bad_input;
mod commands;
mod node;
mod parser;
mod throttle;

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

use super::RespFrontend;
use crate::server::tests::serve_on_loopback;
use crate::server::{FakeBackend, Server, ServerLimits};
use crate::types::MonoTime;

const LONG: Duration = Duration::from_secs(3600);

/// A server of the Redis protocol in front of a [`FakeBackend`].
struct TestServer {
    backend: Arc<FakeBackend>,
    server: Arc<Server<FakeBackend>>,
    address: std::net::SocketAddr,
    running: JoinHandle<()>,
}

impl TestServer {
    async fn start(bounds: ServerLimits, password: Option<&str>) -> Self {
        let toy = Arc::new(FakeBackend::default());
        let server = Server::new(Arc::clone(&toy), bounds, || MonoTime::from_ns(0));
        let (address, running) = serve_on_loopback(&server, RespFrontend::new(password)).await;
        Self {
            backend: toy,
            server,
            address,
            running,
        }
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    /// All that is answered to `said` until the server closes, or has answered a last `ECHO`.
    async fn replies(&self, said: &[u8]) -> String {
        let mut stream = self.connect().await;
        exchange(&mut stream, said).await
    }
}

/// Sends bytes and the mark after which no more answers come; returns all answers before it.
async fn exchange(stream: &mut TcpStream, said: &[u8]) -> String {
    const MARK: &[u8] = b"$4\r\nmark\r\n";
    stream.write_all(said).await.unwrap();
    // Fails only if the server has closed already.
    drop(stream.write_all(b"ECHO mark\r\n").await);
    let mut heard = Vec::new();
    while !heard.ends_with(MARK) && !heard.ends_with(b"-NOAUTH Authentication required.\r\n") {
        if !matches!(stream.read_buf(&mut heard).await, Ok(bytes) if bytes > 0) {
            return String::from_utf8(heard).unwrap() + "closed";
        }
    }
    let answers = heard.strip_suffix(MARK).unwrap_or(&heard);
    String::from_utf8(answers.to_vec()).unwrap()
}

/// A command as clients send it.
fn command(words: &[&str]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend(format!("${}\r\n{word}\r\n", word.len()).bytes());
    }
    bytes
}
