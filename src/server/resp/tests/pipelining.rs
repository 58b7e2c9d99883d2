//! Checks that arrive while earlier ones of their connection are unanswered.

use super::*;

/// The reply to a check of [`FakeBackend`] whose key has this length.
fn grant(key_length: usize) -> String {
    format!("*5\r\n:0\r\n:{key_length}\r\n:0\r\n:-1\r\n:0\r\n")
}

/// A connection to a server that completes no commit until [`Stalled::commit`].
struct Stalled {
    server: TestServer,
    stream: TcpStream,
}

impl Stalled {
    async fn start(limits: ServerLimits) -> Self {
        let server = TestServer::start(limits, None).await;
        server.backend.script("process", Script::GrantAfterWrite);
        server.backend.script("deferred", Script::Defer);
        server
            .backend
            .update_progress(|progress| progress.committed = 0);
        let stream = server.connect().await;
        Self { server, stream }
    }

    /// Sends `commands`, and returns the sizes of all batches that have been started.
    async fn send(&mut self, commands: &str) -> Vec<usize> {
        self.stream.write_all(commands.as_bytes()).await.unwrap();
        // The server has one thread, and gets to the commands before it answers a later connection.
        self.server.replies(b"PING\r\n").await;
        self.server.backend.batches()
    }

    fn commit(&self) {
        let backend = &self.server.backend;
        backend.update_progress(|progress| progress.committed = 1);
    }

    async fn replies(&mut self) -> String {
        exchange(&mut self.stream, b"").await
    }
}

#[tokio::test]
async fn isolated_node_answers_the_checks_that_it_has_read_and_then_closes() {
    let limits = ServerLimits {
        isolated_connection_age: Duration::ZERO,
        ..ServerLimits::default()
    };
    let mut stalled = Stalled::start(limits).await;
    stalled.send("RATELIMIT process 1\r\n").await;
    stalled.server.dispatcher.lifecycle().set_isolated(true);
    stalled.send("RATELIMIT process 22\r\nRATELIMIT fr").await;
    stalled.commit();

    let mut replies = String::new();
    stalled.stream.read_to_string(&mut replies).await.unwrap();
    assert_eq!(replies, [1, 2].map(grant).concat());

    let mut probe = stalled.server.connect().await;
    for _ in 0..3 {
        assert_eq!(exchange(&mut probe, b"PING\r\n").await, "+PONG\r\n");
    }
}

#[tokio::test]
async fn isolated_node_keeps_a_young_connection() {
    let mut stalled = Stalled::start(ServerLimits::default()).await;
    stalled.server.dispatcher.lifecycle().set_isolated(true);
    for _ in 0..3 {
        stalled.send("RATELIMIT free 1\r\n").await;
        assert_eq!(stalled.replies().await, grant(1));
    }
}

#[tokio::test]
async fn checks_are_decided_while_earlier_ones_wait_and_are_answered_in_order() {
    let mut stalled = Stalled::start(ServerLimits::default()).await;
    stalled.send("RATELIMIT process 1\r\n").await;
    stalled.send("RATELIMIT deferred 22\r\n").await;
    stalled.send("RATELIMIT process 1\r\n").await;
    assert_eq!(stalled.send("RATELIMIT free 333\r\n").await, [1; 4]);
    stalled.stream.try_read(&mut [0; 1]).unwrap_err();

    stalled.server.backend.open_gate("22");
    stalled.commit();
    assert_eq!(stalled.replies().await, [1, 2, 1, 3].map(grant).concat());
}

#[tokio::test]
async fn a_check_waits_for_a_forwarded_one_of_the_same_key() {
    // Both addresses are in one /64, and so share their counts.
    for [first, second] in [["k", "k"], ["2001:db8::1", "2001:db8::2"]] {
        let mut stalled = Stalled::start(ServerLimits::default()).await;
        let check = |key| format!("RATELIMIT deferred {key}\r\n");
        stalled.send(&check(first)).await;
        assert_eq!(stalled.send(&check(second)).await, [1]);

        stalled.server.backend.open_gate(first);
        stalled.server.backend.open_gate(second);
        assert_eq!(stalled.replies().await, grant(first.len()).repeat(2));
    }
}

#[tokio::test]
async fn any_other_command_is_a_barrier() {
    for (barrier, reply) in [("AUTH x", "+OK"), ("DEL k", ":0")] {
        let mut stalled = Stalled::start(ServerLimits::default()).await;
        let commands = format!("RATELIMIT process 1\r\n{barrier}\r\nRATELIMIT free 22\r\n");
        assert_eq!(stalled.send(&commands).await, [1]);
        assert!(stalled.server.backend.commands().is_empty());

        stalled.commit();
        let expected = format!("{}{reply}\r\n{}", grant(1), grant(2));
        assert_eq!(stalled.replies().await, expected);
    }
}

#[tokio::test]
async fn a_refused_command_holds_up_nothing_and_keeps_its_place() {
    let mut stalled = Stalled::start(ServerLimits::default()).await;
    let refused = "RATELIMIT free k -1\r\n";
    stalled.send("RATELIMIT process 1\r\n").await;
    stalled.send(refused).await;
    let commands = format!("RATELIMIT free 22\r\n{refused}RATELIMIT free 333\r\n");
    assert_eq!(stalled.send(&commands).await, [1, 2]);

    stalled.commit();
    let error = "-ERR value is not an integer or out of range\r\n";
    assert_eq!(stalled.replies().await, [1, 2, 3].map(grant).join(error));
}

#[tokio::test]
async fn unanswered_checks_are_bounded() {
    let mut stalled = Stalled::start(ServerLimits {
        max_in_flight: 2,
        ..ServerLimits::default()
    })
    .await;
    for expected in [1, 2, 2, 2] {
        let batches = stalled.send("RATELIMIT process 1\r\n").await;
        assert_eq!(batches.len(), expected);
    }
    stalled.commit();
    assert_eq!(stalled.replies().await, grant(1).repeat(4));
}

#[tokio::test]
async fn pending_replies_are_written_before_the_connection_closes() {
    for is_shutdown in [false, true] {
        let mut stalled = Stalled::start(ServerLimits::default()).await;
        stalled.send("RATELIMIT process 1\r\n").await;
        if is_shutdown {
            stalled.server.dispatcher.lifecycle().shutdown(LONG);
        } else {
            stalled.stream.shutdown().await.unwrap();
            stalled.server.replies(b"PING\r\n").await;
        }
        tokio::task::yield_now().await;

        stalled.commit();
        let mut replies = String::new();
        stalled.stream.read_to_string(&mut replies).await.unwrap();
        assert_eq!(replies, grant(1));
    }
}
