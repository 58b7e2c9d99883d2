//! Certificates of nodes: one that is about to end or has ended is told of, and renewed without a restart; and
//! one that others will not believe.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;

use distributed_rate_limiter::transport::Role;
use distributed_rate_limiter::transport::certs::{CertificateAuthority, IfExists};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair, PKCS_ED25519};
use time::{Duration, OffsetDateTime};

use crate::support::asking::get;
use crate::support::{Home, Node, field};

/// Has `dir`, where an authority is, hold a node's certificate that ends in so many days.
fn put_ending(dir: &Path, days: i64) {
    let text = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap();
    let authority = KeyPair::from_pem(&text("ca.key")).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&text("ca.pem"), authority).unwrap();
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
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

/// When the node's certificate ends, as its metrics say.
fn end(http: SocketAddr) -> f64 {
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
fn a_certificate_that_ends_soon_is_told_and_renewed_without_a_restart() {
    let home = Home::new("[policy.api]\nlimit = \"5/hour\"\n");
    let authority = CertificateAuthority::create("test").unwrap();
    authority.save(&home.certs(), IfExists::Refuse).unwrap();
    put_ending(&home.certs(), 7);
    let mut command = home.command(SocketAddr::from(([127, 0, 0, 1], 0)));
    command.args(["--http", "127.0.0.1:0"]);
    let mut node = Node::start(command);
    let line = node.log().line("serving HTTP").unwrap();
    let http = field(&line, "address").parse().unwrap();

    let line = node.log().line("expires soon").unwrap();
    let file = home.certs().join("node.pem").display().to_string();
    for said in ["WARN", &file, "ratelimitctl certs node", "SIGHUP"] {
        assert!(line.contains(said), "{said}: {line}");
    }
    let before = end(http);
    let renewed = authority.issue(Role::Node, "n", &[]).unwrap();
    renewed.save(&home.certs(), IfExists::Replace).unwrap();
    let said = node.log().len();
    node.signal("HUP");
    let line = node.log().line_after(said, "certificate was read again");
    line.expect("the node says so");
    assert!(end(http) > before + 800.0 * 86_400.0);
    node.signal("HUP");
    let line = node.log().line("certificate is unchanged");
    line.expect("the node tells that there is no new one");
    node.stop();
}

#[test]
fn a_node_whose_certificate_has_ended_starts_and_answers_over_http() {
    let home = Home::new("[policy.api]\nlimit = \"5/hour\"\n");
    let authority = CertificateAuthority::create("test").unwrap();
    authority.save(&home.certs(), IfExists::Refuse).unwrap();
    put_ending(&home.certs(), -75);
    let mut command = home.command(SocketAddr::from(([127, 0, 0, 1], 0)));
    command.args(["--http", "127.0.0.1:0"]);
    let mut node = Node::start(command);
    let line = node.log().line("node.pem has expired").unwrap();
    assert!(line.contains("ERROR"), "{line}");
    let line = node.log().line("serving HTTP").unwrap();
    let http = field(&line, "address").parse().unwrap();
    let reply = get(http, "/v1/check/api?key=a", &[]);
    assert_eq!(reply.status, 200, "{reply:?}");

    // What is read while it runs must be good.
    node.signal("HUP");
    let line = node.log().line("cannot reload the node certificate");
    assert!(line.unwrap().contains("has expired"));
    let renewed = authority.issue(Role::Node, "n", &[]).unwrap();
    renewed.save(&home.certs(), IfExists::Replace).unwrap();
    node.signal("HUP");
    let line = node.log().line("the node's certificate was read again");
    line.expect("the node says so");
    node.stop();
}

#[test]
fn a_node_toml_whose_certificate_has_ended_is_valid_with_a_warning() {
    let home = Home::new("[policy.api]\nlimit = \"5/hour\"\n");
    let authority = CertificateAuthority::create("test").unwrap();
    authority.save(&home.certs(), IfExists::Refuse).unwrap();
    put_ending(&home.certs(), -75);
    let file = home.certs().join("node.toml");
    std::fs::write(&file, "certs = \".\"\npolicies = \"../limits.toml\"\n").unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_ratelimitctl"));
    let output = command.args(["config", "validate"]).arg(file).output();
    let output = output.unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{said}");
    assert!(said.contains("node.pem has expired"), "{said}");
}

#[test]
fn a_node_warns_that_others_will_not_believe_its_certificate() {
    let home = Home::new("[policy.api]\nlimit = \"5/hour\"\n");
    // Made for loopback alone.
    let mut command = home.command(SocketAddr::from(([127, 0, 0, 1], 0)));
    command.args(["--advertise", "limits-1.example:7400"]);
    let mut node = Node::start(command);
    let line = node.log().line("other machines will reject this node");
    let line = line.unwrap();
    assert!(line.contains("--host limits-1.example"), "{line}");
    node.stop();
}

#[test]
fn nodes_to_try_out_find_each_other_at_any_address() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ratelimitd"));
    command.args(["dev", "--nodes", "2", "--listen", "127.0.0.2:0"]);
    command.env_remove("RUST_LOG");
    let mut node = Node::spawn(command, SocketAddr::from(([127, 0, 0, 2], 0)));
    assert!(node.log().line("lets this node join").is_some());
    node.stop();
}
