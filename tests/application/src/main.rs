//! Uses both the client and TLS of its own.

use ratelimit_client::{Client, ConnectError};

#[tokio::main(flavor = "current_thread")]
async fn main() {
    // This panics if the client has turned on a second provider.
    #[allow(deprecated, reason = "applications still call it")]
    let _ = rustls::ServerConfig::builder();

    let connected = Client::builder().connect().await;
    assert!(matches!(connected, Err(ConnectError::NoEndpoints)));
}
