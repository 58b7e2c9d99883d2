//! A client that was idle while its whole cluster restarted, so that all of its connections are
//! dead without it knowing.

use super::clusters::TwoNodes;
use super::fake_node::{NodeStream, granted};
use crate::{Error, RetryPolicy};

/// Closes each old connection as soon as a request arrives on it, and returns the new ones.
async fn restart(cluster: &mut TwoNodes, other: &mut NodeStream) -> [NodeStream; 2] {
    // The request goes to the key's owner first, and then to the other node as a proxy.
    other.frame().await;
    other.close();
    cluster.stream.frame().await;
    cluster.stream.close();
    let (first, second) = tokio::join!(
        cluster.first.accept_client(),
        cluster.second.accept_client()
    );
    [first, second]
}

#[tokio::test]
async fn the_first_check_after_a_cluster_restart_succeeds() {
    let (mut cluster, mut other) = TwoNodes::connected().await;
    let client = cluster.client.clone();
    let key = cluster.keys[1].clone();
    let call = async { client.check("api", &key).await };
    let script = async {
        let [mut first, mut second] = restart(&mut cluster, &mut other).await;
        let (used, frame) = tokio::select! {
            frame = first.frame() => (&mut first, frame),
            frame = second.frame() => (&mut second, frame),
        };
        used.decide(&frame, |_| Ok(granted(8))).await;
        [first, second]
    };
    let (decision, _streams) = tokio::join!(call, script);
    assert_eq!(decision.unwrap().remaining, 8);
}

#[tokio::test]
async fn a_third_lost_connection_fails_the_check() {
    let (mut cluster, mut other) = TwoNodes::connected().await;
    let client = cluster.client.clone();
    let key = cluster.keys[1].clone();
    let call = async { client.check("api", &key).await };
    let script = async {
        let [mut first, mut second] = restart(&mut cluster, &mut other).await;
        tokio::select! {
            _ = first.frame() => first.close(),
            _ = second.frame() => second.close(),
        }
    };
    let (error, ()) = tokio::join!(call, script);
    assert!(matches!(error, Err(Error::ConnectionLost)), "{error:?}");
}

#[tokio::test]
async fn at_most_once_fails_on_the_first_dead_connection() {
    let (cluster, mut other) = TwoNodes::connected().await;
    let client = cluster.client.with_retry_policy(RetryPolicy::AtMostOnce);
    let call = async { client.check("api", &cluster.keys[1]).await };
    let script = async {
        other.frame().await;
        other.close();
    };
    let (error, ()) = tokio::join!(call, script);
    assert!(matches!(error, Err(Error::ConnectionLost)), "{error:?}");
}
