//! Replies to each command, their order, and batching.

use ratelimit_core::protocol::error::WireError;
use ratelimit_engine::OWNER_UNREACHABLE;

use super::*;
use crate::dispatch::activity::Frontend;

/// Requests and their expected replies.
#[rustfmt::skip]
const EXCHANGES: &[(&str, &str)] = &[
    ("PING", "+PONG\r\n"),
    ("ping hi", "$2\r\nhi\r\n"),
    ("ECHO \"a b\"", "$3\r\na b\r\n"),
    ("", ""),
    ("SELECT 0", "+OK\r\n"),
    ("SELECT 1", "-ERR DB index is out of range; only 0 exists\r\n"),
    ("CLIENT SETINFO LIB-NAME redis-py", "+OK\r\n"),
    ("CLIENT GETNAME", "$-1\r\n"),
    ("CLIENT SETNAME me\r\nCLIENT GETNAME", "+OK\r\n$2\r\nme\r\n"),
    ("CLIENT SETNAME \"a b\"",
        "-ERR Client names cannot contain spaces, newlines or special characters.\r\n"),
    ("CLIENT TRACKING ON OPTIN\r\nclient tracking off", "+OK\r\n+OK\r\n"),
    ("CLIENT TRACKING", "-ERR syntax error in 'client'\r\n"),
    ("CLIENT KILL x", "-ERR unknown subcommand 'KILL' of 'client'\r\n"),
    ("COMMAND COUNT", ":17\r\n"),
    ("COMMAND INFO echo nothing",
        "*1\r\n*10\r\n$4\r\necho\r\n:2\r\n*1\r\n+fast\r\n:0\r\n:0\r\n:0\r\n*0\r\n*0\r\n*0\r\n*0\r\n"),
    ("AUTH x", "+OK\r\n"),
    ("AUTH default x\r\nPING", "+OK\r\n+PONG\r\n"),
    ("AUTH root x", "-WRONGPASS invalid username-password pair or user is disabled.\r\n"),
    ("HELLO 4", "-NOPROTO unsupported protocol version; use 2 or 3\r\n"),
    ("HELLO 3 WHAT", "-ERR syntax error in 'hello'\r\n"),
    ("RESET", "+RESET\r\n"),
    ("MULTI\r\nRATELIMIT free key\r\nEXEC\r\nPING",
        "+OK\r\n-ERR transactions are not supported, and nothing was counted; pipeline without MULTI\r\n\
         -EXECABORT Transaction discarded because of previous errors.\r\n+PONG\r\n"),
    ("MULTI\r\nDISCARD\r\nPING", "+OK\r\n+OK\r\n+PONG\r\n"),
    ("MULTI\r\nRESET\r\nPING", "+OK\r\n+RESET\r\n+PONG\r\n"),
    ("GET a", "-ERR unknown command 'GET'; COMMAND lists the supported commands\r\n"),
    ("DEL", "-ERR wrong number of arguments for 'del' command\r\n"),
    ("ECHO", "-ERR wrong number of arguments for 'echo' command\r\n"),
    ("RATELIMIT free", "-ERR wrong number of arguments for 'ratelimit' command\r\n"),
    ("RATELIMIT free k 1 2", "-ERR wrong number of arguments for 'ratelimit' command\r\n"),
    ("RATELIMIT free k -1", "-ERR value is not an integer or out of range\r\n"),
    ("RATELIMIT free \"\\xff\"", "-BADKEY a key or policy must be valid UTF-8\r\n"),
    ("RATELIMIT free key 2", "*5\r\n:0\r\n:3\r\n:0\r\n:-1\r\n:0\r\n"),
    ("RATELIMIT deny key", "*5\r\n:1\r\n:3\r\n:0\r\n:1\r\n:0\r\n"),
    ("RATELIMIT process key", "*5\r\n:0\r\n:3\r\n:0\r\n:-1\r\n:0\r\n"),
    ("RATELIMIT degraded key",
        "-UNAVAILABLE the key's counts are unavailable: no owner of the key is reachable; \
         try again in 1 s\r\n"),
    ("RATELIMIT lost key",
        "-RESPONSELOST the response was lost; the request may have been carried out\r\n"),
    ("RATELIMIT failed-open key", "*5\r\n:0\r\n:3\r\n:0\r\n:-1\r\n:0\r\n"),
    ("RATELIMIT gone key",
        "-NOPOLICY no policy is named `gone`; `ratelimitctl policy list` lists them\r\n"),
    ("RATELIMIT \"a\\r\\nb\" key",
        "-NOPOLICY no policy is named `a??b`; `ratelimitctl policy list` lists them\r\n"),
    ("CL.THROTTLE key 15 30", "-ERR wrong number of arguments for 'cl.throttle' command\r\n"),
    ("CL.THROTTLE key 15 30 x", "-ERR value is not an integer or out of range\r\n"),
    ("CL.THROTTLE key 15 0 60", "-ERR count_per_period and period must be at least 1\r\n"),
    ("CL.THROTTLE key 15 30 0", "-ERR count_per_period and period must be at least 1\r\n"),
    ("CL.THROTTLE key 15 30 60 -1", "-ERR value is not an integer or out of range\r\n"),
    ("CL.THROTTLE key 15 30 60 1 1", "-ERR wrong number of arguments for 'cl.throttle' command\r\n"),
    ("CL.THROTTLE key 15 30 1000000000000001",
        "-ERR value is too large; the maximum is 1000000000000000\r\n"),
    ("CL.THROTTLE key 15 30 60",
        "-BADLIMIT the inline limit `throttle` is invalid: a reason that is longer than the limit itself\r\n"),
];

#[tokio::test]
async fn commands_reply_as_redis_clients_expect() {
    let server = TestServer::start(ServerLimits::default(), None).await;
    server.backend.script("deny", Script::Deny);
    server.backend.script("process", Script::GrantAfterWrite);
    server
        .backend
        .script("degraded", Script::Fail(OWNER_UNREACHABLE));
    server
        .backend
        .script("lost", Script::Fail(WireError::ResponseLost));
    server.backend.script("failed-open", Script::GrantDegraded);
    let invalid = WireError::InvalidInlineLimit {
        name: "throttle".to_owned(),
        reason: "a reason that is longer than the limit itself".to_owned(),
    };
    server.backend.script("throttle", Script::Fail(invalid));
    for (input, expected) in EXCHANGES {
        let replies = server.replies(format!("{input}\r\n").as_bytes()).await;
        assert_eq!(&replies, expected, "{input}");
    }
}

const RELEASE: &str = env!("CARGO_PKG_VERSION");

fn bulk_string(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

#[tokio::test]
async fn command_docs_and_info_name_the_release() {
    let server = TestServer::start(ServerLimits::default(), None).await;

    let summary = ["summary", "Closes the connection"]
        .map(bulk_string)
        .concat();
    let since = ["since", RELEASE].map(bulk_string).concat();
    let group = ["group", "rate limiter"].map(bulk_string).concat();
    let docs = format!("*2\r\n$4\r\nquit\r\n*6\r\n{summary}{since}{group}");
    assert_eq!(server.replies(b"COMMAND DOCS quit\r\n").await, docs);

    let info = bulk_string(&format!(
        "# Server\r\nredis_version:6.0.0\r\nredis_mode:standalone\r\n\
         server_name:ratelimitd\r\nserver_version:{RELEASE}\r\n\r\n\
         # Replication\r\nrole:master\r\n"
    ));
    assert_eq!(server.replies(b"INFO REPLICATION\r\n").await, info);
}

#[tokio::test]
async fn scripting_commands_say_what_to_use_instead() {
    let server = TestServer::start(ServerLimits::default(), None).await;
    for command in [
        "EVAL \"return 1\" 0",
        "EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 1 k",
        "SCRIPT LOAD \"return 1\"",
        "eval_ro x 0",
        "FUNCTION LOAD x",
        "FCALL limit 1 k",
    ] {
        let input = format!("{command}\r\nPING\r\n");
        let replies = server.replies(input.as_bytes()).await;
        assert!(replies.starts_with("-ERR "), "{replies}");
        for part in [
            "Lua",
            "cannot work",
            "RATELIMIT",
            "CL.THROTTLE",
            "\r\n+PONG",
        ] {
            assert!(replies.contains(part), "{replies}");
        }
    }
}

#[tokio::test]
async fn client_name_length_is_limited() {
    let server = TestServer::start(ServerLimits::default(), None).await;
    let longest = "n".repeat(256);
    let longer = "n".repeat(257);
    let input =
        format!("CLIENT SETNAME {longest}\r\nCLIENT SETNAME {longer}\r\nCLIENT GETNAME\r\n");
    let expected = format!(
        "+OK\r\n-ERR Client names cannot be longer than 256 bytes.\r\n$256\r\n{longest}\r\n"
    );
    assert_eq!(server.replies(input.as_bytes()).await, expected);
}

#[tokio::test]
async fn resp3_uses_maps_but_the_same_decision_array() {
    let server = TestServer::start(ServerLimits::default(), None).await;
    server.backend.script("deny", Script::Deny);
    let replies = server
        .replies(
            b"HELLO 3 AUTH default x\r\nRATELIMIT deny key\r\nCLIENT GETNAME\r\nHELLO 2\r\nRATELIMIT deny k\r\n",
        )
        .await;
    let software = ["server", "ratelimitd", "version", RELEASE];
    let topology = ["mode", "standalone", "role", "master"];
    let hello = software.map(bulk_string).concat() + &topology.map(bulk_string).concat();
    let end = "$2\r\nid\r\n:1\r\n$7\r\nmodules\r\n*0\r\n";
    let expected = format!(
        "%7\r\n{hello}$5\r\nproto\r\n:3\r\n{end}\
         *5\r\n:1\r\n:3\r\n:0\r\n:1\r\n:0\r\n_\r\n\
         *14\r\n{hello}$5\r\nproto\r\n:2\r\n{end}*5\r\n:1\r\n:1\r\n:0\r\n:1\r\n:0\r\n"
    );
    assert_eq!(replies, expected);
}

#[tokio::test]
async fn consecutive_checks_are_one_batch_with_replies_in_order() {
    let server = TestServer::start(ServerLimits::default(), None).await;
    let mut input = Vec::new();
    let mut expected = String::new();
    for n in 1..=100 {
        let key = "k".repeat(n);
        input.extend(command(&[
            "RATELIMIT",
            if n % 7 == 0 { "gone" } else { "free" },
            &key,
        ]));
        let reply = if n % 7 == 0 {
            "-NOPOLICY no policy is named `gone`; `ratelimitctl policy list` lists them\r\n"
                .to_owned()
        } else {
            format!("*5\r\n:0\r\n:{n}\r\n:0\r\n:-1\r\n:0\r\n")
        };
        expected.push_str(&reply);
        if n % 25 == 0 {
            input.extend(command(&["PING", &key]));
            expected.extend([format!("${n}\r\n"), key, "\r\n".to_owned()]);
        }
    }
    assert_eq!(server.replies(&input).await, expected);
    let batches = server.backend.batches.lock().clone();
    assert_eq!(batches.iter().sum::<usize>(), 100);
    assert!(batches.len() < 10, "{batches:?}");
    let samples = server
        .dispatcher
        .recorder()
        .activity()
        .latencies(Frontend::Resp)
        .counts;
    assert_eq!(
        samples.iter().sum::<u64>(),
        u64::try_from(batches.len()).unwrap()
    );
}

#[tokio::test]
async fn batch_is_split_at_the_in_flight_limit() {
    let limits = ServerLimits {
        max_in_flight: 3,
        ..ServerLimits::default()
    };
    let server = TestServer::start(limits, None).await;
    let input = b"RATELIMIT free k\r\n".repeat(10);
    let replies = server.replies(&input).await;
    assert_eq!(replies, "*5\r\n:0\r\n:1\r\n:0\r\n:-1\r\n:0\r\n".repeat(10));
    assert_eq!(server.backend.overloads(), 0);
    assert!(
        server
            .backend
            .batches
            .lock()
            .iter()
            .all(|checks| *checks <= 3)
    );
}

#[tokio::test]
async fn replies_wait_for_durability_and_keep_their_order() {
    let server = TestServer::start(ServerLimits::default(), None).await;
    server.backend.script("process", Script::GrantAfterWrite);
    server.backend.script("deferred", Script::Defer);
    server
        .backend
        .update_progress(|progress| progress.committed = 0);
    let mut stream = server.connect().await;
    stream
        .write_all(b"RATELIMIT deferred 22\r\nRATELIMIT process 333\r\n")
        .await
        .unwrap();
    server.backend.wait_for_batch(2).await;
    server.backend.open_gate("22");
    tokio::task::yield_now().await;
    assert!(
        stream.try_read(&mut [0; 1]).is_err(),
        "the grant is not durable yet"
    );
    server
        .backend
        .update_progress(|progress| progress.committed = 1);
    let replies = exchange(&mut stream, b"").await;
    assert_eq!(
        replies,
        "*5\r\n:0\r\n:2\r\n:0\r\n:-1\r\n:0\r\n*5\r\n:0\r\n:3\r\n:0\r\n:-1\r\n:0\r\n"
    );
    server
        .backend
        .update_progress(|progress| progress.failed = true);
    let failed = exchange(&mut stream, b"RATELIMIT process 1\r\n").await;
    assert!(failed.starts_with("-STORAGEFAILED "), "{failed}");
}

#[tokio::test]
async fn commands_require_a_token() {
    let server = TestServer::start(ServerLimits::default(), Some("open-sesame-0123")).await;
    let no_auth = "-NOAUTH Authentication required.\r\n";
    let wrong = "-WRONGPASS invalid username-password pair or user is disabled.\r\n";
    for (input, expected) in [
        ("PING", no_auth.to_owned()),
        ("RATELIMIT free k", no_auth.to_owned()),
        ("HELLO 3", no_auth.to_owned()),
        ("AUTH open", format!("{wrong}{no_auth}")),
        ("AUTH \"open-sesame-0123 \"", format!("{wrong}{no_auth}")),
        (
            "AUTH root \"open-sesame-0123\"",
            format!("{wrong}{no_auth}"),
        ),
        (
            "AUTH \"open-sesame-0123\"\r\nPING",
            "+OK\r\n+PONG\r\n".to_owned(),
        ),
        (
            "AUTH default \"open-sesame-0123\"\r\nPING",
            "+OK\r\n+PONG\r\n".to_owned(),
        ),
        (
            "AUTH \"open-sesame-0123\"\r\nRESET",
            format!("+OK\r\n+RESET\r\n{no_auth}"),
        ),
    ] {
        let mut replies = server.replies(format!("{input}\r\n").as_bytes()).await;
        // Depending on how the input was split into reads, the marker's `NOAUTH` may or may not be
        // included.
        if !expected.starts_with("+OK\r\n+PONG") && replies.matches("NOAUTH").count() > 1 {
            replies = replies.replacen(no_auth, "", 1);
        }
        let expected_alone = expected.replacen(no_auth, "", 1);
        assert!(
            replies == expected || replies == expected_alone + no_auth,
            "{input}: {replies}"
        );
    }
    assert!(
        server.backend.batches.lock().is_empty(),
        "a check reached the backend"
    );
    let guesses = server.replies(&b"AUTH x\r\n".repeat(20)).await;
    assert_eq!(guesses, format!("{}closed", wrong.repeat(8)));
}

#[tokio::test]
async fn quit_and_shutdown_close_after_pending_replies() {
    let server = TestServer::start(ServerLimits::default(), None).await;
    let replies = server
        .replies(b"RATELIMIT free k\r\nQUIT\r\nPING\r\n")
        .await;
    assert_eq!(
        replies,
        "*5\r\n:0\r\n:1\r\n:0\r\n:-1\r\n:0\r\n+OK\r\nclosed"
    );
    let mut stream = server.connect().await;
    assert_eq!(exchange(&mut stream, b"PING\r\n").await, "+PONG\r\n");
    server.dispatcher.lifecycle().shutdown(LONG);
    server.running.await.unwrap();
    assert_eq!(stream.read(&mut [0; 1]).await.unwrap(), 0);
}
