//! The RESP frontend of a real node.

use ratelimit_client::Role;
use ratelimit_config::PolicyFile;
use ratelimit_core::policy::{Limit, Policy, PolicySet};
use ratelimit_core::protocol::error::WireError;

use super::*;
use crate::testing::Server;

fn server(allow_inline_limits: bool) -> Server {
    let mut set = PolicySet::default();
    let limit: Limit = "2/min".parse().unwrap();
    set.policies.insert("api".to_owned(), Policy::new(limit));
    set.allow_inline_limits = allow_inline_limits;
    let listen = "127.0.0.1:0".parse().unwrap();
    Server::start_with(&set, |options| options.resp.listen = Some(listen)).unwrap()
}

async fn connect(server: &Server) -> TcpStream {
    let address = server.node().resp_address().unwrap();
    TcpStream::connect(address).await.unwrap()
}

/// Returns each decision as "limited limit remaining retry", and asserts that its times are at most
/// `seconds`.
async fn decisions(stream: &mut TcpStream, input: &str, seconds: i64) -> Vec<String> {
    let replies = exchange(stream, input.as_bytes()).await;
    let mut all = Vec::new();
    for reply in replies.split("*5\r\n").skip(1) {
        let decisions: Vec<i64> = reply
            .lines()
            .map(|line| line[1..].parse().unwrap())
            .collect();
        let [limited, limit, remaining, retry, reset] = decisions[..] else {
            panic!("{replies}");
        };
        assert!((1..=seconds).contains(&reset), "{replies}");
        let retry = if retry > 0 {
            assert!(retry <= seconds, "{replies}");
            "later"
        } else {
            assert_eq!(retry, -1, "{replies}");
            "-1"
        };
        all.push(format!("{limited} {limit} {remaining} {retry}"));
    }
    all
}

#[tokio::test]
async fn throttle_replies_like_redis_cell() {
    let server = server(true);
    let mut stream = connect(&server).await;
    let first = exchange(&mut stream, b"CL.THROTTLE first 15 30 3600\r\n").await;
    assert_eq!(first, "*5\r\n:0\r\n:16\r\n:15\r\n:-1\r\n:120\r\n");
    // Two permits, of which one returns every minute.
    let input = "CL.THROTTLE k 1 60 3600\r\n".repeat(3)
        + "CL.THROTTLE k 1 60 3600 3\r\nCL.THROTTLE other 1 60 3600 2\r\n";
    let replies = decisions(&mut stream, &input, 125).await;
    assert_eq!(
        replies,
        [
            "0 2 1 -1",
            "0 2 0 -1",
            "1 2 0 later",
            "1 2 0 -1",
            "0 2 0 -1"
        ]
    );
    let peeked = decisions(&mut stream, "CL.THROTTLE k 1 60 3600 0\r\n", 125).await;
    assert_eq!(peeked, ["0 2 0 -1"]);
    let by_name = decisions(&mut stream, &"RATELIMIT api k\r\n".repeat(3), 65).await;
    assert_eq!(by_name, ["0 2 1 -1", "0 2 0 -1", "1 2 0 later"]);
    let replies = exchange(&mut stream, b"RATELIMIT api k 3\r\nRATELIMIT api \"\"\r\n").await;
    let arguments = replies.lines().map(|line| line.split(' ').next().unwrap());
    assert_eq!(
        arguments.collect::<Vec<_>>(),
        ["-COSTABOVELIMIT", "-BADKEY"]
    );
}

#[tokio::test]
async fn addresses_are_grouped_and_can_be_unlimited_or_blocked() {
    let policies = r#"
        allow_inline_limits = true
        policy.api.limit = "2/min"
        policy.api.override = { "10.0.0.0/8" = "unlimited", "2001:db8:bad::/48" = "blocked" }
    "#;
    let set = PolicyFile::parse("f", policies).unwrap().value;
    let listen = "127.0.0.1:0".parse().unwrap();
    let server = Server::start_with(&set, |options| options.resp.listen = Some(listen)).unwrap();
    let mut stream = connect(&server).await;
    for command in ["RATELIMIT api @\r\n", "CL.THROTTLE @ 1 2 60\r\n"] {
        let input = [1, 2, 3].map(|host| command.replace('@', &format!("2001:db8::{host}")));
        let replies = decisions(&mut stream, &input.concat(), 65).await;
        assert_eq!(replies, ["0 2 1 -1", "0 2 0 -1", "1 2 0 later"]);
    }
    let blocked = decisions(&mut stream, "RATELIMIT api 2001:db8:bad::1\r\n", 60).await;
    assert_eq!(blocked, ["1 0 0 later"]);
    assert_eq!(
        exchange(&mut stream, b"RATELIMIT api 10.1.2.3 3\r\n").await,
        "*5\r\n:0\r\n:9007199254740991\r\n:9007199254740991\r\n:-1\r\n:0\r\n"
    );
}

#[tokio::test]
async fn concurrency_limit_can_be_read_but_not_checked() {
    let set = PolicyFile::parse("f", "policy.jobs.limit = \"4 concurrent\"");
    let listen = "127.0.0.1:0".parse().unwrap();
    let set = set.unwrap().value;
    let server = Server::start_with(&set, |options| options.resp.listen = Some(listen)).unwrap();
    let mut stream = connect(&server).await;
    let refused = exchange(&mut stream, b"RATELIMIT jobs k\r\n").await;
    assert!(refused.starts_with("-RESERVATIONREQUIRED "), "{refused}");
    let read = exchange(&mut stream, b"RATELIMIT jobs k 0\r\n").await;
    assert_eq!(read, "*5\r\n:0\r\n:4\r\n:4\r\n:-1\r\n:0\r\n");
}

#[tokio::test]
async fn changing_the_arguments_of_throttle_keeps_the_usage() {
    let server = server(true);
    let mut stream = connect(&server).await;
    let input = "CL.THROTTLE k 1 1 60\r\n".repeat(3) + "CL.THROTTLE k 1 2 60\r\n";
    let replies = decisions(&mut stream, &input, 125).await;
    assert_eq!(replies[2..], ["1 2 0 later"; 2]);
    let input = "CL.THROTTLE k 2 3 100\r\n".repeat(2);
    let replies = decisions(&mut stream, &input, 125).await;
    assert_eq!(replies, ["0 3 0 -1", "1 3 0 later"]);
}

#[tokio::test]
async fn del_resets_throttle_keys_and_counts_those_that_existed() {
    let server = server(true);
    let mut stream = connect(&server).await;
    let throttle = |key| format!("CL.THROTTLE {key} 0 1 3600\r\n");
    for (delete, expected) in [
        ("DEL a", ":1"),
        ("UNLINK a missing b a \"\" \"\\xff\"", ":2"),
    ] {
        let input = format!("{}{}{delete}\r\n{delete}\r\n", throttle("a"), throttle("b"));
        let replies = exchange(&mut stream, (input + &throttle("a")).as_bytes()).await;
        // After the two decisions: both deletions, and a grant.
        let lines: Vec<_> = replies.lines().skip(12).take(4).collect();
        assert_eq!(lines, [expected, ":0", "*5", ":0"], "{replies}");
    }
}

#[tokio::test]
async fn no_command_lowers_the_count_of_a_configured_policy() {
    let server = server(true);
    let mut stream = connect(&server).await;
    let input =
        "RATELIMIT api k 2\r\nRATELIMIT api k -2\r\nDEL k api api:k\r\nUNLINK k\r\nRESET\r\n";
    exchange(&mut stream, input.as_bytes()).await;
    let replies = decisions(&mut stream, "RATELIMIT api k\r\n", 65).await;
    assert_eq!(replies, ["1 2 0 later"]);
}

#[tokio::test]
async fn only_an_admin_can_inspect_and_reset_a_throttle_key_over_quic() {
    let server = server(true);
    let mut stream = connect(&server).await;
    let mut throttle = async || decisions(&mut stream, "CL.THROTTLE k 0 1 3600\r\n", 3700).await;
    assert_eq!(throttle().await, ["0 1 0 -1"]);
    let builder = |role| {
        let builder = server.client().timeout(Duration::from_secs(30));
        builder.tls(server.credentials(role).unwrap())
    };

    let client = builder(Role::Client).connect().await.unwrap();
    let refused = client.reset("redis/throttle", "k").await.unwrap_err();
    let needed = "admin".to_owned();
    assert_eq!(refused.refusal(), Some(&WireError::RoleRefused { needed }));
    client.reset("native/throttle", "k").await.unwrap();
    assert_eq!(throttle().await, ["1 1 0 later"]);

    let admin = builder(Role::Admin).connect_admin().await.unwrap();
    let limit: Limit = "1/hour burst 1".parse().unwrap();
    let inspected = admin.inspect_inline("redis/throttle", "k", limit);
    assert_eq!(inspected.await.unwrap().limits[0].used, 1);
    let client = builder(Role::Admin).connect().await.unwrap();
    client.reset("redis/throttle", "k").await.unwrap();
    assert_eq!(throttle().await, ["0 1 0 -1"]);
}

#[tokio::test]
async fn transaction_counts_nothing() {
    let server = server(true);
    let mut stream = connect(&server).await;
    // redis-py wraps pipelines in a transaction by default.
    let checks = "RATELIMIT api k\r\nCL.THROTTLE k 1 60 3600\r\n";
    let refused = format!("MULTI\r\n{checks}EXEC\r\n");
    let replies = decisions(&mut stream, &(refused + checks), 125).await;
    assert_eq!(replies, ["0 2 1 -1", "0 2 1 -1"]);
}

#[tokio::test]
async fn throttle_requires_inline_limits_to_be_enabled() {
    let server = server(false);
    let mut stream = connect(&server).await;
    let replies = exchange(&mut stream, b"CL.THROTTLE k 1 60 3600\r\n").await;
    assert!(replies.starts_with("-NOINLINELIMITS "), "{replies}");
    assert!(
        replies.contains("allow_inline_limits in limits.toml"),
        "{replies}"
    );
}

#[tokio::test]
async fn hot_keys_are_reported_to_an_admin() {
    let server = server(false);
    let mut stream = connect(&server).await;
    for n in 0..20 {
        let input = "RATELIMIT api hot\r\n".repeat(50) + &format!("RATELIMIT api cold-{n}\r\n");
        exchange(&mut stream, input.as_bytes()).await;
    }
    let admin = server
        .client()
        .tls(server.credentials(Role::Admin).unwrap());
    let hot = admin
        .connect_admin()
        .await
        .unwrap()
        .hot_keys(None)
        .await
        .unwrap();
    let first = hot.requested.first().unwrap();
    assert_eq!((first.policy.as_str(), first.key.as_str()), ("api", "hot"));
    assert!((300..=3000).contains(&first.checks), "{first:?} of 1000");
    assert!(first.denied > 0);

    let [denied] = hot.denied.as_slice() else {
        panic!("{:?}", hot.denied);
    };
    assert_eq!(
        (denied.policy.as_str(), denied.key.as_str()),
        ("api", "hot")
    );
    assert!((300..1000).contains(&denied.count), "{denied:?} of 1000");
}
