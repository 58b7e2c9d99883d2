//! Node certificates: expiry warnings, renewal without a restart, and missing host names.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;

use distributed_rate_limiter::{Credentials, Role};
use ratelimit_transport::atomic_file::IfExists;
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::tls::expiries_of;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    PKCS_ED25519,
};
use time::{Duration, OffsetDateTime};

use crate::support::http::get;
use crate::support::{Node, Sandbox, eventually, field, ratelimitctl, ratelimitd};

/// Writes a node certificate that expires in `days`, signed by the CA in `dir`.
fn write_certificate(dir: &Path, days: i64) {
    let text = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap();
    let authority = KeyPair::from_pem(&text("ca.key")).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&text("ca.pem"), authority).unwrap();
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let mut params = CertificateParams::new(["localhost", "127.0.0.1"].map(str::to_owned)).unwrap();
    let subject = &mut params.distinguished_name;
    subject.push(DnType::OrganizationalUnitName, "node");
    subject.push(DnType::CommonName, "n");
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    params.not_after = OffsetDateTime::now_utc() + Duration::days(days);
    let cert = params.signed_by(&key, &issuer).unwrap();
    std::fs::write(dir.join("node.pem"), cert.pem()).unwrap();
    std::fs::write(dir.join("node.key"), key.serialize_pem()).unwrap();
}

/// Reads the certificate's expiry time from the node's metrics.
fn expiry_timestamp(http: SocketAddr) -> f64 {
    let mut stream = TcpStream::connect(http).unwrap();
    let request = b"GET /metrics HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n";
    stream.write_all(request).unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).unwrap();
    let series = "ratelimit_certificate_expiry_timestamp_seconds{kind=\"node\"} ";
    let value = page.lines().find_map(|line| line.strip_prefix(series));
    value.unwrap().parse().unwrap()
}

#[test]
fn an_expiring_certificate_is_reported_and_renewed_without_a_restart() {
    let sandbox = Sandbox::new("[policy.api]\nlimit = \"5/hour\"\n");
    let authority = CertificateAuthority::create("test").unwrap();
    authority.save(sandbox.certs(), IfExists::Refuse).unwrap();
    write_certificate(&sandbox.certs(), 7);
    let mut command = sandbox.command(SocketAddr::from(([127, 0, 0, 1], 0)));
    command.args(["--http", "127.0.0.1:0"]);
    let mut node = Node::start(command);
    let line = node.log().wait_for("serving HTTP").unwrap();
    let http = field(&line, "address").parse().unwrap();

    let line = node.log().wait_for("expires soon").unwrap();
    let file = sandbox.certs().join("node.pem").display().to_string();
    for expected in ["WARN", &file, "ratelimitctl certs node", "SIGHUP"] {
        assert!(line.contains(expected), "{expected}: {line}");
    }
    let admin = authority.issue(Role::Admin, "a", &[]).unwrap();
    admin.save(sandbox.certs(), IfExists::Refuse).unwrap();
    let mut status = Command::new(ratelimitctl());
    status.args(["status", "--endpoints", &node.address().to_string()]);
    status.arg("--certs").arg(sandbox.certs());
    // A busy machine can cause other warnings for a while.
    eventually("`status` warns, and exits with 0", || {
        let output = status.output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        output.status.success() && printed.contains("expires in 6 d")
    });
    assert!(
        get(http, "/v1/cluster", &[])
            .body
            .contains("expires in 6 d")
    );
    eventually("the node is ready", || {
        get(http, "/readyz", &[]).status == 200
    });

    let before = expiry_timestamp(http);
    let renewed = authority.issue(Role::Node, "n", &[]).unwrap();
    renewed.save(sandbox.certs(), IfExists::Replace).unwrap();
    let log_len = node.log().len();
    node.signal("HUP");
    let line = node
        .log()
        .wait_for_after(log_len, "reloaded the node certificate");
    line.expect("the reload is logged");
    assert!(expiry_timestamp(http) > before + 800.0 * 86_400.0);
    node.signal("HUP");
    let line = node.log().wait_for("certificate is unchanged");
    line.expect("the unchanged certificate is logged");
    node.stop();
}

#[test]
fn a_node_with_an_expired_certificate_starts_and_serves_http() {
    let sandbox = Sandbox::new("[policy.api]\nlimit = \"5/hour\"\n");
    let authority = CertificateAuthority::create("test").unwrap();
    authority.save(sandbox.certs(), IfExists::Refuse).unwrap();
    write_certificate(&sandbox.certs(), -75);
    let mut command = sandbox.command(SocketAddr::from(([127, 0, 0, 1], 0)));
    command.args(["--http", "127.0.0.1:0"]);
    let mut node = Node::start(command);
    let line = node.log().wait_for("node.pem has expired").unwrap();
    assert!(line.contains("ERROR"), "{line}");
    let line = node.log().wait_for("serving HTTP").unwrap();
    let http = field(&line, "address").parse().unwrap();
    let reply = get(http, "/v1/check/api?key=a", &[]);
    assert_eq!(reply.status, 200, "{reply:?}");

    // Unlike at start-up, a reload rejects an expired certificate.
    node.signal("HUP");
    let line = node.log().wait_for("cannot reload the node certificate");
    assert!(line.unwrap().contains("has expired"));
    let renewed = authority.issue(Role::Node, "n", &[]).unwrap();
    renewed.save(sandbox.certs(), IfExists::Replace).unwrap();
    node.signal("HUP");
    let line = node.log().wait_for("reloaded the node certificate");
    line.expect("the reload is logged");
    node.stop();
}

#[test]
fn a_reload_notices_a_ca_that_was_renewed_with_its_old_key() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    std::fs::write(dir.join("ca.key"), key.serialize_pem()).unwrap();
    let write_ca = |days| {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = OffsetDateTime::now_utc() + Duration::days(days);
        std::fs::write(dir.join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
    };
    write_ca(7);
    write_certificate(dir, 7);
    let credentials = Credentials::load(dir, Role::Node).unwrap();
    let before = expiries_of(&credentials);

    write_ca(365);
    credentials.reload().unwrap();
    assert_ne!(expiries_of(&credentials), before);
}

#[test]
fn config_validate_warns_about_an_expired_certificate() {
    let sandbox = Sandbox::new("[policy.api]\nlimit = \"5/hour\"\n");
    let authority = CertificateAuthority::create("test").unwrap();
    authority.save(sandbox.certs(), IfExists::Refuse).unwrap();
    write_certificate(&sandbox.certs(), -75);
    let file = sandbox.certs().join("node.toml");
    std::fs::write(&file, "certs = \".\"\npolicies = \"../limits.toml\"\n").unwrap();
    let mut command = Command::new(ratelimitctl());
    let output = command.args(["config", "validate"]).arg(file).output();
    let output = output.unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{printed}");
    assert!(printed.contains("node.pem has expired"), "{printed}");
}

#[test]
fn a_node_warns_if_its_certificate_lacks_the_advertised_host() {
    let sandbox = Sandbox::new("[policy.api]\nlimit = \"5/hour\"\n");
    // The first run generates a certificate that covers only the loopback address.
    sandbox.start().stop();
    let mut command = sandbox.command(SocketAddr::from(([127, 0, 0, 1], 0)));
    command.args(["--advertise", "limits-1.example:7400"]);
    let mut node = Node::start(command);
    let line = node.log().wait_for("other machines will reject this node");
    let line = line.unwrap();
    assert!(line.contains("--host limits-1.example"), "{line}");
    node.stop();
}

#[test]
fn a_node_that_listens_on_ipv4_refuses_to_advertise_ipv6() {
    let sandbox = Sandbox::new("[policy.api]\nlimit = \"5/hour\"\n");
    // The first run generates the certificates.
    sandbox.start().stop();
    let listen = SocketAddr::from(([127, 0, 0, 1], 0));
    let data = tempfile::TempDir::new().unwrap();
    let mut command = Command::new(ratelimitd());
    command.args(["serve", "--listen", "127.0.0.1:0"]);
    command.arg("--policies").arg(sandbox.policies());
    command.arg("--certs").arg(sandbox.certs());
    command.arg("--data-dir").arg(data.path());
    command.env("RATELIMITD_STORAGE_MIN_FREE_SPACE", "0B");
    command.env_remove("RUST_LOG");
    command.args(["--advertise", "[::1]:7400", "--join", "[::1]:7400"]);
    let mut node = Node::spawn(command, listen);
    assert_eq!(node.log().wait_for("waiting to join"), None);
    assert_eq!(node.wait(), Some(1));
    let log = node.log().wait_for_end();
    assert!(log.contains("which is only IPv4; set `listen`"), "{log}");
}

#[test]
fn dev_nodes_join_each_other_on_any_address() {
    let mut command = Command::new(ratelimitd());
    command.args(["dev", "--nodes", "2", "--listen", "127.0.0.2:0"]);
    command.args(["--log-level", "info"]);
    command.env_remove("RUST_LOG");
    let mut node = Node::spawn(command, SocketAddr::from(([127, 0, 0, 2], 0)));
    assert!(node.log().wait_for("joined the cluster").is_some());
    node.stop();
}
