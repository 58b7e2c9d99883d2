//! A client whose certificate's files are replaced while it runs.

use std::fs;

use quinn::Connection;
use quinn::rustls::pki_types::CertificateDer;
use quinn::rustls::pki_types::pem::PemObject as _;
use ratelimit_core::protocol::hello::ALPN_CLIENT;
use ratelimit_core::runtime::isolate_test;
use ratelimit_core::types::{NodeId, Role};
use ratelimit_transport::CloseCode;
use ratelimit_transport::certs::IssuedCert;
use ratelimit_transport::tls::Credentials;
use tempfile::TempDir;

use super::fake_node::{FakeNode, NodeStream};

/// A dial does not wait long for the files, so on a busy machine a later one may be the first to
/// use them.
const MAX_DIALS: usize = 5;

/// A directory with the CA of a node, and a certificate that it has issued.
struct CertDir {
    dir: TempDir,
    node: FakeNode,
    role: Role,
}

impl CertDir {
    fn new(node: &FakeNode, role: Role) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("ca.pem"), node.authority.cert_pem()).unwrap();
        let node = node.clone();
        Self { dir, node, role }
    }

    fn issue(&self) -> IssuedCert {
        self.node.authority.issue(self.role, "web", &[]).unwrap()
    }

    fn write(&self, extension: &str, pem: &str) {
        let name = format!("{}.{extension}", self.role);
        fs::write(self.dir.path().join(name), pem).unwrap();
    }

    fn renew(&self) -> IssuedCert {
        let issued = self.issue();
        self.write("pem", issued.cert_pem());
        self.write("key", issued.key_pem());
        issued
    }

    fn load(&self) -> Credentials {
        Credentials::load(self.dir.path(), self.role).unwrap()
    }
}

fn presents(connection: &Connection, issued: &IssuedCert) -> bool {
    let identity = connection.peer_identity().unwrap();
    let chain = identity.downcast::<Vec<CertificateDer<'_>>>().unwrap();
    chain[0] == CertificateDer::from_pem_slice(issued.cert_pem().as_bytes()).unwrap()
}

/// Closes `stream` as a node does when the certificate expires, and accepts the next connection.
async fn expire(node: &FakeNode, stream: &NodeStream) -> NodeStream {
    let code = CloseCode::CertificateExpired;
    stream.connection.close(code.number(), b"");
    node.accept_client().await
}

async fn expire_until_renewed(
    node: &FakeNode,
    mut stream: NodeStream,
    renewed: &IssuedCert,
) -> NodeStream {
    for _ in 0..MAX_DIALS {
        stream = expire(node, &stream).await;
        if presents(&stream.connection, renewed) {
            return stream;
        }
    }
    panic!("the client still presents its old certificate");
}

#[tokio::test]
async fn a_client_reconnects_with_its_renewed_certificate() {
    let node = FakeNode::start();
    let files = CertDir::new(&node, Role::Client);
    let old = files.renew();
    let (client, stream) = node.connected(node.client().tls(files.load())).await;
    assert!(presents(&stream.connection, &old));

    let renewed = files.renew();
    let stream = expire_until_renewed(&node, stream, &renewed).await;
    tokio::spawn(stream.grant_all());
    assert!(client.check("api", "user").await.unwrap().allowed);
}

#[tokio::test]
async fn a_connection_to_an_owner_uses_the_renewed_certificate() {
    let node = FakeNode::start();
    let files = CertDir::new(&node, Role::Client);
    files.renew();
    let endpoints = node.client().tls(files.load()).dialer(ALPN_CLIENT).unwrap();
    let owner = endpoints.for_node(NodeId(node.node), node.address().into());

    let renewed = files.renew();
    for _ in 0..MAX_DIALS {
        let (_session, stream) = tokio::join!(owner.connect(), node.accept_client());
        if presents(&stream.connection, &renewed) {
            return;
        }
    }
    panic!("the client still presents its old certificate");
}

#[tokio::test]
async fn half_written_files_leave_the_old_certificate_in_use_and_cause_one_warning() {
    // The warning comes from another thread, so the subscriber must be the global one.
    if !isolate_test("half_written_files_leave_the_old_certificate") {
        return;
    }
    let log = tempfile::NamedTempFile::new().unwrap();
    let lines = tracing_subscriber::fmt().with_writer(log.reopen().unwrap());
    tracing::subscriber::set_global_default(lines.finish()).unwrap();
    let node = FakeNode::start();
    let files = CertDir::new(&node, Role::Client);
    let old = files.renew();
    let (_client, mut stream) = node.connected(node.client().tls(files.load())).await;

    let renewed = files.issue();
    files.write("pem", renewed.cert_pem());
    for key in [old.key_pem(), old.key_pem(), "", &renewed.key_pem()[..60]] {
        files.write("key", key);
        stream = expire(&node, &stream).await;
        assert!(presents(&stream.connection, &old));
    }
    let text = fs::read_to_string(log.path()).unwrap();
    assert_eq!(text.matches("keeping the old one").count(), 1, "{text}");
    let path = files.dir.path().join("client.pem");
    let advice = format!("{} does not match its private key; restore", path.display());
    assert!(text.contains(&advice), "{text}");

    files.write("key", renewed.key_pem());
    expire_until_renewed(&node, stream, &renewed).await;
}

#[tokio::test]
async fn a_dial_leaves_the_reload_of_a_node_certificate_to_the_node() {
    let node = FakeNode::start();
    let files = CertDir::new(&node, Role::Node);
    let old = files.renew();
    let credentials = files.load();

    files.renew();
    let (_client, stream) = node.connected(node.client().tls(credentials.clone())).await;
    assert!(presents(&stream.connection, &old));
    assert!(credentials.reload().unwrap(), "the node sees no change");
}

#[test]
fn a_read_that_does_not_end_does_not_keep_a_client_from_connecting() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(1)
        .build()
        .unwrap();
    // No file is read while this occupies the only thread for blocking work.
    let (_unblock, unblocked) = std::sync::mpsc::sync_channel::<()>(0);
    runtime.spawn_blocking(move || unblocked.recv());

    runtime.block_on(async {
        let node = FakeNode::start();
        let files = CertDir::new(&node, Role::Client);
        let old = files.renew();
        let (_client, stream) = node.connected(node.client().tls(files.load())).await;

        files.renew();
        let stream = expire(&node, &stream).await;
        assert!(presents(&stream.connection, &old));
    });
}
