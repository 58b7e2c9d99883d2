use super::*;
use crate::cluster::proxy::deferred::CommandResponse;
use crate::protocol::client::{RequestBody, ResponseBody};

const COLD: &str = "10:cold";

fn chilled() -> Cluster {
    let cluster = Cluster::with_owners(1, ProxyOptions::default());
    cluster.node(1).toy.chill(COLD);
    cluster
}

#[tokio::test]
async fn a_check_that_must_be_read_for_holds_up_no_other() {
    let cluster = chilled();
    let one = cluster.node(1);
    for mode in [CheckMode::Consume, CheckMode::Peek] {
        one.toy.chill(COLD);
        let asks = [ask("free", COLD), ask("held", COLD)];
        let cold = one.decide_all(&asks, mode, LONG, Hop::Client);
        // All on one thread, as the streams of a worker are.
        let other = async {
            tokio::task::yield_now().await;
            let warm = one.decide(&["10:warm"], LONG, Hop::Client).await;
            assert_eq!(warm, [granted("10:warm", WireSource::Owner)]);
            one.toy.let_read();
            one.toy.release();
        };
        let (answers, ()) = tokio::join!(cold, other);
        let expected = granted(COLD, WireSource::Owner);
        assert_eq!(answers, [expected.clone(), expected]);
    }
    assert_eq!(one.toy.counted(COLD), 2, "each once, and no peek");
}

#[tokio::test]
async fn checks_of_many_slots_are_read_for_together_and_each_is_answered() {
    let cluster = Cluster::with_owners(1, ProxyOptions::default());
    let one = cluster.node(1);
    let keys: Vec<String> = (11..31).map(|slot| format!("{slot}:cold")).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    for (key, slot) in keys.iter().zip(11..) {
        one.serve(slot);
        one.toy.chill(key);
    }
    one.toy.let_read();
    one.toy.let_read();
    let answers = one.decide(&keys, LONG, Hop::Client).await;
    let expected = keys.iter().map(|key| granted(key, WireSource::Owner));
    assert_eq!(answers, expected.collect::<Vec<_>>());
    assert_eq!(one.toy.counted_in_all(), 20);
    let mut read_for = one.toy.read_for.lock().clone();
    read_for.sort_unstable();
    assert_eq!(read_for, [4, 16]);
}

#[tokio::test]
async fn a_read_that_takes_too_long_ends_by_the_deadline() {
    let cluster = chilled();
    let one = cluster.node(1);
    let answers = one
        .decide(&[COLD], Duration::from_millis(5), Hop::Client)
        .await;
    assert_eq!(answers, [Err(WireError::ResponseLost)]);
    assert_eq!(*one.toy.failed_later.lock(), 1);
    one.toy.let_read();
}

#[tokio::test]
async fn a_commit_that_takes_too_long_ends_by_the_deadline() {
    let cluster = Cluster::with_owners(1, ProxyOptions::default());
    let one = cluster.node(1);
    let (held, left) = ([ask("held", "10:a")], Duration::from_millis(5));
    let answers = one.decide_all(&held, CheckMode::Consume, left, Hop::Client);
    assert_eq!(answers.await, [Err(WireError::ResponseLost)]);
    let refund = RequestBody::Refund {
        target: ask("held", "10:a").target,
        at_ms: 1,
        cost: 3,
    };
    let answer = one
        .clustered
        .router
        .commands
        .start(&refund, left, Hop::Client);
    let CommandResponse::Deferred(task) = answer else {
        panic!("it was carried out at once");
    };
    assert_eq!(task.await, ResponseBody::Failed(WireError::ResponseLost));
    assert_eq!(*one.toy.failed_later.lock(), 1, "a refund is no check");
}

#[tokio::test]
async fn a_command_that_must_be_read_for_is_carried_out_once() {
    let cluster = chilled();
    let one = cluster.node(1);
    let refund = RequestBody::Refund {
        target: ask("free", COLD).target,
        at_ms: 1,
        cost: 3,
    };
    let CommandResponse::Deferred(task) =
        Backend::command(&one.clustered, &refund, LONG, Hop::Client)
    else {
        panic!("it was carried out at once");
    };
    let open = async {
        tokio::task::yield_now().await;
        assert_eq!(one.toy.counted("refund"), 0);
        one.toy.let_read();
    };
    let (answer, ()) = tokio::join!(task, open);
    assert_eq!(answer, ResponseBody::Refunded { permits: 3 });
    assert_eq!(one.toy.counted("refund"), 1);
}
