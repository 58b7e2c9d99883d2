//! Stopping the controller.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ratelimit_core::policy::PolicySet;
use ratelimit_core::types::Role;
use ratelimit_engine::NodeRole;
use ratelimit_transport::certs::CertificateAuthority;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::cluster_options;
use crate::controller::ControllerThread;
use crate::controller::handle::ControllerCommand;
use crate::peer::tests::{credentials, node_name};
use crate::test_util::{open, replicator};

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_controller_stops_even_if_its_command_queue_is_always_full() {
    let authority = CertificateAuthority::create("test").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), NodeRole::Bootstrap);
    let credentials = credentials(&authority, Role::Node, &node_name(1));
    let options = cluster_options(&credentials);
    let workers = vec![Handle::current()];
    let policies = PolicySet::default();
    let replicator = replicator(&engine);
    let controller = Box::pin(ControllerThread::start(
        &engine,
        &replicator,
        &options,
        Ok(&policies),
        workers,
    ))
    .await
    .unwrap();
    let cluster = Arc::clone(&controller.cluster);
    let query = move || cluster.send_command(ControllerCommand::Replicas(oneshot::channel().0));
    while query().is_ok() {}
    let stopped = Arc::new(AtomicBool::new(false));
    let stop_flooding = Arc::clone(&stopped);
    let flooder = std::thread::spawn(move || {
        while !stop_flooding.load(Ordering::Relaxed) {
            // Usually fails, because the queue is full.
            query().ok();
        }
    });
    let (exited, exit) = oneshot::channel();
    std::thread::spawn(move || {
        drop(controller);
        exited.send(()).unwrap();
    });
    let exit = tokio::time::timeout(Duration::from_secs(60), exit).await;
    stopped.store(true, Ordering::Relaxed);
    flooder.join().unwrap();
    exit.expect("the controller did not stop").unwrap();
}
