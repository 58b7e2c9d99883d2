//! The tokens of a real node, on its Redis port and across reloads.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};

use crate::support::{Node, Sandbox, field, http};

const ALICE: &str = "alice-0123456789";
const BOB: &str = "bob-0123456789ab";

pub(crate) struct RedisConnection(BufReader<TcpStream>);

impl RedisConnection {
    /// The node must log JSON. The port has a fixed timeout of two seconds, so a test whose policy
    /// can have a window of a minute should use one. Its checks then wait for no sync.
    pub(crate) fn open(node: &Node) -> Self {
        let address = logged_address(node, "serving the Redis protocol");
        Self(BufReader::new(TcpStream::connect(address).unwrap()))
    }

    /// Sends an inline command, and returns the first word of the reply. That of a decision is `*5`.
    pub(crate) fn send(&mut self, command: &str) -> String {
        let request = format!("{command}\r\n");
        self.0.get_mut().write_all(request.as_bytes()).unwrap();
        let mut lines = (&mut self.0).lines().map(Result::unwrap);
        let first = lines.next().unwrap();
        if first == "*5" {
            lines.nth(4);
        }
        first.split(' ').next().unwrap().to_owned()
    }
}

pub(crate) fn logged_address(node: &Node, message: &str) -> SocketAddr {
    let line = node.log().wait_for(message).unwrap();
    field(&line, "address").parse().unwrap()
}

/// Sends SIGHUP, and returns whether the node has reloaded its tokens.
pub(crate) fn reload(node: &Node) -> bool {
    let before = node.log().len();
    node.signal("HUP");
    let line = node.log().wait_for_after(before, "the bearer tokens");
    line.unwrap().contains("reloaded the bearer tokens")
}

#[tokio::test]
async fn sighup_adds_changes_and_revokes_tokens_also_on_open_connections() {
    let sandbox = Sandbox::new("[policy.api]\nlimit = \"100/min\"\n");
    fs::write(sandbox.policies().with_file_name("alice"), ALICE).unwrap();
    fs::write(sandbox.policies().with_file_name("bob"), BOB).unwrap();
    let set_tokens = |entries: &str| {
        sandbox.write_settings(&format!(
            "[resp]\nlisten = '127.0.0.1:0'\n[log]\nformat = 'json'\n\
             [http]\nlisten = '127.0.0.1:0'\ntokens = [{entries}]\n"
        ));
    };
    set_tokens("");
    let mut node = sandbox.start();
    let http_address = logged_address(&node, "serving HTTP");

    // Alice connects, and sends her token, before the node has one.
    let mut redis = RedisConnection::open(&node);
    assert_eq!(redis.send(&format!("AUTH {ALICE}")), "+OK");
    let mut http = http::Connection::open(http_address).await;
    let header = format!("Authorization: Bearer {ALICE}");

    #[rustfmt::skip]
    let steps = [
        ("{ file = 'alice', role = 'client' }",                   true,  "*5",      200),
        ("{ file = 'missing', role = 'client' }",                 false, "*5",      200),
        ("{ file = 'alice', role = 'client', policies = [] }",    false, "*5",      200),
        ("not TOML",                                              false, "*5",      200),
        ("{ file = 'alice', role = 'client', policies = ['x'] }", true,  "-NOPERM", 403),
        ("",                                                      true,  "-NOAUTH", 401),
    ];
    for (entries, is_valid, reply, status) in steps {
        set_tokens(entries);
        assert_eq!(reload(&node), is_valid, "{entries}");
        assert_eq!(redis.send("RATELIMIT api k"), reply, "{entries}");
        let response = http.send("GET /v1/check/api?key=k", &[&header], "").await;
        assert_eq!(response.unwrap().status, status, "{entries}");

        // No reload lets strangers in again.
        assert_eq!(
            RedisConnection::open(&node).send("RATELIMIT api k"),
            "-NOAUTH"
        );
        assert_eq!(
            http::get(http_address, "/v1/check/api?key=k", &[]).status,
            401
        );
    }

    // Follow the warning's advice.
    node.log().wait_for("add one and send SIGHUP").unwrap();
    set_tokens("{ file = 'bob', role = 'client' }");
    assert!(reload(&node));
    let mut redis = RedisConnection::open(&node);
    assert_eq!(redis.send(&format!("AUTH {ALICE}")), "-WRONGPASS");
    assert_eq!(redis.send(&format!("AUTH {BOB}")), "+OK");
    assert_eq!(redis.send("RATELIMIT api k"), "*5");

    // A token's file can be replaced even while the settings are broken.
    set_tokens("not TOML");
    fs::write(sandbox.policies().with_file_name("bob"), ALICE).unwrap();
    assert!(!reload(&node));
    assert_eq!(redis.send("RATELIMIT api k"), "-NOAUTH");
    node.stop();
}
