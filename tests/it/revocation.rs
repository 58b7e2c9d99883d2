//! Taking access away: revoked and expired certificates.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use distributed_rate_limiter::admin::Admin;
use distributed_rate_limiter::{Client, ConnectError, Credentials, Role};
use rcgen::{BasicConstraints, CertificateParams, DnType, DnValue, IsCa, KeyPair, KeyUsagePurpose};

use crate::cli::ctl::{command, text};
use crate::support::{self, Cluster, HANG_TIMEOUT, Node, Sandbox, eventually};

const POLICIES: &str = "[policy.api]\nlimit = \"5/hour\"\n";
const RELOADED: &str = "reloaded the revocation list";

/// Runs `ratelimitctl certs` in `dir`. The error is what it has printed.
fn certs(dir: &Path, arguments: &str) -> Result<(), String> {
    let mut command = command(&["certs"]);
    command.args(arguments.split(' ')).current_dir(dir);
    let output = command.output().unwrap();
    if output.status.success() {
        return Ok(());
    }
    Err(text(&output.stderr).to_owned())
}

/// Revokes `file` with the CA in `ca`, and copies the list to `node_dir`. Returns the copy's path.
pub(crate) fn revoke_and_copy(file: &Path, ca: &Path, node_dir: &Path) -> PathBuf {
    let mut revoke = command(&["certs", "revoke"]);
    let output = revoke.arg(file).arg("--ca").arg(ca).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let list = Path::new(text(&output.stdout).trim());
    let copy = node_dir.join(list.file_name().unwrap());
    fs::copy(list, &copy).unwrap();
    copy
}

/// Sends SIGHUP, and checks what the node logs about the list.
fn reload(node: &Node, expected: &str) {
    let log_len = node.log().len();
    node.signal("HUP");
    let line = node
        .log()
        .wait_for_after(log_len, "the revocation list")
        .unwrap();
    assert!(line.contains(expected), "{line}");
}

async fn connect(node: &Node, dir: &Path, role: Role) -> Result<Admin, ConnectError> {
    let builder = Client::builder()
        .endpoints([node.address()])
        .tls(Credentials::load(dir, role).unwrap())
        .timeout(HANG_TIMEOUT);
    builder.connect_admin().await
}

async fn assert_revoked(node: &Node, dir: &Path, role: Role) {
    let error = connect(node, dir, role).await.unwrap_err().to_string();
    assert!(error.contains("has been revoked"), "{error}");
}

async fn wait_until_closed(connection: &Admin) {
    let closed = async {
        while connection.status().await.is_ok() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(HANG_TIMEOUT, closed).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_list_locks_out_only_those_it_names_even_with_two_cas_of_one_name() {
    let sandbox = Sandbox::new(POLICIES);
    let dir = sandbox.certs();
    fs::create_dir(&dir).unwrap();
    let mut both_cas = String::new();
    for ca in ["old", "new"] {
        certs(&dir, &format!("init --dir {ca}")).unwrap();
        both_cas += &fs::read_to_string(dir.join(ca).join("ca.pem")).unwrap();
    }
    fs::write(dir.join("ca.pem"), &both_cas).unwrap();
    certs(&dir, "node n --ca old --dir .").unwrap();
    let mut node = sandbox.start();

    let admins = [("alice", "old"), ("bob", "new"), ("carol", "old")];
    let mut connections = Vec::new();
    for (name, ca) in admins {
        certs(&dir, &format!("admin {name} --ca {ca} --dir {name}")).unwrap();
        fs::write(dir.join(name).join("ca.pem"), &both_cas).unwrap();
        connections.push(connect(&node, &dir.join(name), Role::Admin).await.unwrap());
    }
    for file in ["bob/admin.pem", "old/ca.pem", "alice/admin.key"] {
        let error = certs(&dir, &format!("revoke {file} --ca old")).unwrap_err();
        assert!(error.contains("use the CA that issued it"), "{error}");
    }

    fs::write(dir.join("crl.pem"), "").unwrap();
    let mut lists = Vec::new();
    for ((name, ca), open) in admins.into_iter().zip(connections) {
        open.status().await.unwrap();
        connect(&node, &dir.join(name), Role::Admin).await.unwrap();

        let file = dir.join(name).join("admin.pem");
        lists.push(revoke_and_copy(&file, &dir.join(ca), &dir));
        reload(&node, RELOADED);
        wait_until_closed(&open).await;
    }

    // A start must find both lists, even after a file that is damaged.
    node.stop();
    fs::write(dir.join("crl-0.pem"), "damaged").unwrap();
    let node = sandbox.start();
    fs::remove_file(dir.join("crl-0.pem")).unwrap();
    for (name, _) in admins {
        assert_revoked(&node, &dir.join(name), Role::Admin).await;
    }

    // An extra certificate makes the verifier report another error than the revocation.
    let alice = dir.join("alice/admin.pem");
    let padded = fs::read_to_string(&alice).unwrap() + &expired_namesake();
    fs::write(alice, padded).unwrap();
    assert_revoked(&node, &dir.join("alice"), Role::Admin).await;

    fs::remove_file(&lists[1]).unwrap();
    reload(&node, RELOADED);
    assert!(node.log().contains("no longer revoked"));
    connect(&node, &dir.join("bob"), Role::Admin).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_certificate_that_a_renewal_has_replaced_can_be_revoked() {
    let sandbox = Sandbox::new(POLICIES);
    let node = sandbox.start();
    let dir = sandbox.certs();

    // The node has issued the first certificate, and `ratelimitctl` the second.
    for _ in 0..2 {
        let with_old = connect(&node, &dir, Role::Admin).await.unwrap();
        let mut renew = command(&["certs", "admin", "../a b", "--dir", ".", "--force"]);
        let renewed = renew.current_dir(&dir).output().unwrap();
        let (_, copy) = text(&renewed.stderr).split_once("you revoke ").unwrap();
        certs(&dir, &format!("revoke {} --ca .", copy.trim())).unwrap();
        reload(&node, RELOADED);
        wait_until_closed(&with_old).await;
    }
    assert_eq!(fs::read_dir(dir.join("issued")).unwrap().count(), 5);

    // Unlike a directory's mode, a file in its place stops root too.
    fs::remove_dir_all(dir.join("issued")).unwrap();
    fs::write(dir.join("issued"), "").unwrap();
    certs(&dir, "admin bob --ca . --dir bob").unwrap();
    assert_eq!(fs::read_dir(dir.join("bob/issued")).unwrap().count(), 1);
}

/// Returns an expired certificate with the name of the CA, which anybody can make.
fn expired_namesake() -> String {
    let key = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let mut params = CertificateParams::default();
    let mut name = rcgen::DistinguishedName::new();
    name.push(DnType::OrganizationName, "distributed-rate-limiter");
    name.push(DnType::OrganizationalUnitName, "authority");
    name.push(DnType::CommonName, "distributed-rate-limiter");
    params.distinguished_name = name;
    params.not_after = rcgen::date_time_ymd(2000, 1, 1);
    params.self_signed(&key).unwrap().pem()
}

/// Writes a CA as Helm does: its name is a `PrintableString`, and it lacks the usage `cRLSign`.
fn write_ca_like_helm(dir: &Path) {
    let key = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let mut params = CertificateParams::default();
    let name = DnValue::PrintableString("limits".try_into().unwrap());
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    fs::create_dir(dir).unwrap();
    fs::write(dir.join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(dir.join("ca.key"), key.serialize_pem()).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn no_list_stops_a_node_or_those_that_share_its_certificate() {
    let sandbox = Sandbox::new(POLICIES);
    let dir = sandbox.certs();
    write_ca_like_helm(&dir);
    let peer = dir.join("peer");
    certs(&dir, "node n --ca . --dir peer").unwrap();
    certs(&dir, "admin a --ca . --dir peer").unwrap();
    for file in ["node.pem", "node.key"] {
        fs::copy(peer.join(file), dir.join(file)).unwrap();
    }

    let list = dir.join("crl.pem");
    fs::write(&list, "damaged").unwrap();
    let mut node = sandbox.start();
    assert!(node.log().contains("revoked certificates may be accepted"));
    certs(&dir, "revoke peer/admin.pem --ca .").unwrap_err();
    assert_eq!(fs::read(&list).unwrap(), b"damaged");
    fs::remove_file(&list).unwrap();

    certs(&dir, "revoke peer/node.pem peer/admin.pem --ca .").unwrap();
    reload(&node, "renew that certificate everywhere");
    connect(&node, &peer, Role::Node).await.unwrap();
    node.stop();
    let node = sandbox.start();
    connect(&node, &peer, Role::Node).await.unwrap();
    assert_revoked(&node, &peer, Role::Admin).await;

    certs(&dir, "node n --dir . --force").unwrap();
    reload(&node, RELOADED);
    fs::write(&list, "damaged").unwrap();
    reload(&node, "keeping the old one");
    assert_revoked(&node, &peer, Role::Node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn expiry_closes_the_connections_of_admins_but_not_those_of_nodes() {
    let sandbox = Sandbox::new(POLICIES);
    let node = sandbox.start();
    let dir = sandbox.certs();
    let brief = dir.join("brief");

    // On a slow machine, the certificates expire before they are used, so each try gets longer ones.
    let mut seconds = 1;
    let (peer, admin) = loop {
        let open = async |role| {
            certs(
                &dir,
                &format!("{role} brief --ca . --dir brief --force --lifetime {seconds}s"),
            )
            .unwrap();
            let credentials = Credentials::load(&brief, role).ok()?;
            let builder = sandbox.client(&node).tls(credentials);
            builder.connect_admin().await.ok()
        };
        if let (Some(peer), Some(admin)) = (open(Role::Node).await, open(Role::Admin).await) {
            break (peer, admin);
        }
        seconds *= 2;
    };
    wait_until_closed(&admin).await;
    node.log().wait_for("the certificate has expired").unwrap();
    peer.status().await.unwrap();

    certs(&dir, "revoke brief/node.pem --ca .").unwrap();
    reload(&node, RELOADED);
    wait_until_closed(&peer).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_change_with_a_node_certificate_is_audited() {
    let sandbox = Sandbox::new(POLICIES);
    let mut node = sandbox.start();
    let credentials = Credentials::load(sandbox.certs(), Role::Node).unwrap();
    let client = support::connect(sandbox.client(&node).tls(credentials)).await;
    client.reset("api", "acme").await.unwrap();
    node.stop();
    node.log().wait_for_end();

    let line = node.log().audit_lines().pop().expect("there is a line");
    assert_eq!(line["actor"], "node");
    assert_eq!(line["action"], "usage.reset");
    assert_eq!(line["target"], "ratelimit_audit::node");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn a_revoked_node_is_cut_off_while_it_runs_and_can_be_removed() {
    let cluster = Cluster::start(2, POLICIES).await;
    let first = cluster.admin(0).await.ring().await.unwrap().node;
    let second = cluster.admin(1).await.ring().await.unwrap().node;
    // The node with the lower id dials, so it has to close an outgoing connection.
    let (kept, revoked) = if first < second { (0, 1) } else { (1, 0) };
    let stolen = cluster.certs_of(revoked);

    let ca = stolen.with_file_name("certs");
    revoke_and_copy(&stolen.join("node.pem"), &ca, &cluster.certs_of(kept));
    reload(cluster.node(kept), RELOADED);
    assert_revoked(cluster.node(kept), &stolen, Role::Node).await;

    let id = format!("{:032x}", first.max(second));
    eventually("the node is removed", || {
        let (_, printed) = cluster.ctl(
            kept,
            &["node", "remove", &id, "--yes", "--accept-data-loss"],
        );
        printed.contains("certs revoke FILE --ca DIR")
    });
}
