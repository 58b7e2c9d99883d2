//! A node's part in its cluster ends, whatever else is asked of it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::steps::part;
use crate::cluster::controller::ControllerThread;
use crate::cluster::controller::handle::ControllerCommand;
use crate::cluster::peer::tests::{credentials, name};
use crate::engine::NodeRole;
use crate::engine::test_util::open;
use crate::policy::PolicySet;
use crate::transport::Role;
use crate::transport::certs::CertificateAuthority;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_node_stops_though_its_control_loop_is_asked_more_than_it_can_answer() {
    let authority = CertificateAuthority::create("test").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), NodeRole::Bootstrap);
    let credentials = credentials(&authority, Role::Node, &name(1));
    let part = part(&credentials);
    let workers = vec![Handle::current()];
    let policies = PolicySet::default();
    let replicator = crate::engine::test_util::replicator(&engine);
    let mut control =
        ControllerThread::start(&engine, &replicator, &part, Ok(&policies), workers).unwrap();
    let cluster = Arc::clone(&control.cluster);
    let ask = move || cluster.send_command(ControllerCommand::Replicas(oneshot::channel().0));
    while ask().is_ok() {}
    let stopped = Arc::new(AtomicBool::new(false));
    let enough = Arc::clone(&stopped);
    let asking = std::thread::spawn(move || {
        while !enough.load(Ordering::Relaxed) {
            // Mostly there is no place.
            ask().ok();
        }
    });
    let (ended, end) = oneshot::channel();
    std::thread::spawn(move || {
        control.stop();
        ended.send(()).unwrap();
    });
    let end = tokio::time::timeout(Duration::from_secs(60), end).await;
    stopped.store(true, Ordering::Relaxed);
    asking.join().unwrap();
    end.expect("it waits for ever").unwrap();
}
