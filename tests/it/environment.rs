//! Configuring a node through environment variables.

use std::net::SocketAddr;
use std::process::{Command, Stdio};

use crate::support::{Node, Sandbox, connect, field, ratelimitd};

/// `ratelimitd serve` without any option or `node.toml`.
fn serve(sandbox: &Sandbox) -> Command {
    let mut command = Command::new(ratelimitd());
    command
        .arg("serve")
        .env_remove("RUST_LOG")
        .stdin(Stdio::null());
    command.env("RATELIMITD_CREATE", "true");
    command.env("RATELIMITD_LISTEN", "127.0.0.1:0");
    command.env("RATELIMITD_DATA_DIR", sandbox.data());
    command.env("RATELIMITD_CERTS", sandbox.certs());
    command.env("RATELIMITD_POLICIES", sandbox.policies());
    command.env("RATELIMITD_LOG_FORMAT", "json");
    command
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn variables_alone_configure_a_node_and_a_misspelt_one_is_an_error() {
    let sandbox = Sandbox::new("policy.api.limit = \"5/hour\"");
    let mut misspelt = serve(&sandbox);
    misspelt.env("RATELIMITD_HTTP_LISTN", "127.0.0.1:0");
    let mut node = Node::spawn(misspelt, SocketAddr::from(([127, 0, 0, 1], 0)));
    assert_eq!(node.wait(), Some(1));
    let message = field(&node.log().wait_for("RATELIMITD_").unwrap(), "message");
    assert!(
        message.starts_with("RATELIMITD_HTTP_LISTN: error: unknown"),
        "{message}"
    );
    assert!(
        message.contains("did you mean `RATELIMITD_HTTP_LISTEN`?"),
        "{message}"
    );
    assert!(!sandbox.data().exists());

    let node = Node::start(serve(&sandbox));
    let client = connect(sandbox.client(&node)).await;
    assert_eq!(client.check("api", "key").await.unwrap().remaining, 4);
    assert!(sandbox.data().exists());
}
