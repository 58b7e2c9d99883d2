//! Upgrades, rollbacks and finalization, on real nodes that imitate two releases.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ratelimit_client::Client;
use ratelimit_client::admin::{Admin, NodeCommand};
use ratelimit_client::internal::{call_admin, call_admin_within};
use ratelimit_core::policy::PolicySet;
use ratelimit_core::protocol::backup::BackupPageRequest;
use ratelimit_core::protocol::call;
use ratelimit_core::telemetry::error_chain;
use ratelimit_core::types::{ClusterVersion, Role};
use ratelimit_engine::clock;
use ratelimit_server::node::{Node, NodeOptions, test_util};
use ratelimit_transport::certs::CertificateAuthority;

use crate::peer::tests::credentials;

const OLD: ClusterVersion = ClusterVersion::NEWEST;
const NEW: ClusterVersion = ClusterVersion::INVENTED;
const TIMEOUT: Duration = Duration::from_secs(60);

struct Machines {
    authority: CertificateAuthority,
    root: tempfile::TempDir,
}

impl Machines {
    fn new() -> Self {
        Self {
            authority: CertificateAuthority::create("test").unwrap(),
            root: tempfile::tempdir().unwrap(),
        }
    }

    fn start(
        &self,
        name: &str,
        supported: ClusterVersion,
        seed: Option<&Node>,
    ) -> Result<Node, String> {
        let issued = self
            .authority
            .issue(Role::Node, name, &["127.0.0.1".to_owned()]);
        let certificate = self.authority.credentials(&issued.unwrap()).unwrap();
        let mut options = NodeOptions::new(certificate);
        options.workers = 1;
        options.data_dir = Some(self.root.path().join(name));
        options.create = seed.is_none();
        options.cluster.replicas = 1;
        options
            .cluster
            .join
            .extend(seed.map(|node| node.address().to_string()));
        test_util::set_supported_version(&mut options, supported);
        Node::start(&options, &PolicySet::default()).map_err(|error| error_chain(&error))
    }

    async fn admin(&self, node: &Node) -> Admin {
        let builder = Client::builder()
            .endpoints([node.address()])
            .tls(credentials(&self.authority, Role::Admin, "operator"))
            .timeout(TIMEOUT);
        builder.connect_admin().await.unwrap()
    }
}

fn stop(node: Node) {
    node.stop(Duration::ZERO).unwrap();
}

async fn eventually(what: &str, condition: impl AsyncFn() -> bool) {
    let deadline = clock::mono_now().plus(TIMEOUT);
    while !condition().await {
        assert!(clock::mono_now() < deadline, "timed out until {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(read_files(&path));
        } else {
            files.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    files
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn a_node_can_be_rolled_back_until_it_is_finalized() {
    let machines = Machines::new();
    for release in [OLD, NEW, OLD] {
        let node = machines.start("one", release, None).unwrap();
        assert_eq!(node.engine().versions().active(), OLD);
        stop(node);
    }

    let node = machines.start("one", NEW, None).unwrap();
    let admin = machines.admin(&node).await;
    let header = call_admin(&admin, call::admin::backup_header())
        .await
        .unwrap();
    for _ in 0..2 {
        admin.node_command(NodeCommand::Finalize).await.unwrap();
        assert_eq!(admin.status().await.unwrap().cluster_version, NEW);
    }

    // The backup's header no longer describes the rows.
    let request = BackupPageRequest {
        cluster: header.cluster,
        cursors: vec![0],
        policy_version: None,
        cluster_version: header.cluster_version,
    };
    let read_page = call::admin::backup_page(request);
    let error = error_chain(
        &call_admin_within(&admin, read_page, TIMEOUT)
            .await
            .unwrap_err(),
    );
    assert!(error.contains("finalized during the backup"), "{error}");
    stop(node);

    let before = read_files(machines.root.path());
    let error = machines.start("one", OLD, None).unwrap_err();
    assert!(error.contains("run the newer release again"), "{error}");
    let is_unchanged = read_files(machines.root.path()) == before;
    assert!(is_unchanged);

    let node = machines.start("one", NEW, None).unwrap();
    assert_eq!(node.engine().versions().active(), NEW);
    stop(node);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn finalizing_needs_every_member_and_then_keeps_old_releases_out() {
    let machines = Machines::new();
    stop(machines.start("one", OLD, None).unwrap());
    let one = machines.start("one", NEW, None).unwrap();
    let two = machines.start("two", OLD, Some(&one)).unwrap();
    let admin = machines.admin(&one).await;
    let finalize = async || admin.node_command(NodeCommand::Finalize).await;
    eventually("the node has joined", async || {
        admin.ring().await.unwrap().nodes.len() == 2
    })
    .await;

    let obstacle = format!("{} supports only version {OLD}", two.address());
    eventually("the old node is named", async || {
        error_chain(&finalize().await.unwrap_err()).contains(&obstacle)
    })
    .await;
    assert_eq!(one.engine().versions().promised(), OLD);

    stop(two);
    let two = machines.start("two", NEW, Some(&one)).unwrap();
    eventually("the upgrade is finalized", async || {
        finalize().await.is_ok()
    })
    .await;
    assert_eq!(two.engine().versions().promised(), NEW);
    eventually("both use the version", async || {
        two.engine().versions().active() == NEW
    })
    .await;

    let error = machines.start("three", OLD, Some(&two)).unwrap_err();
    assert!(error.contains("upgrade that node"), "{error}");
    assert!(!machines.root.path().join("three").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_node_that_joins_an_interrupted_finalization_makes_the_promise_too() {
    let machines = Machines::new();
    stop(machines.start("one", OLD, None).unwrap());
    let one = machines.start("one", NEW, None).unwrap();
    one.engine().versions().promise(NEW).unwrap();

    let two = machines.start("two", NEW, Some(&one)).unwrap();
    eventually("the node has the catalog", async || {
        two.cluster().catalog.current().is_fetched()
    })
    .await;
    assert_eq!(two.engine().versions().promised(), NEW);
    assert_eq!(two.engine().versions().active(), OLD);
}
