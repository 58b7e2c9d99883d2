//! The set-up of the security checklist: tokens, HTTPS, a probe port and secret keys.

use std::fs;
use std::path::PathBuf;

use distributed_rate_limiter::Role;
use distributed_rate_limiter::client::{CertificateAuthority, IfExists};
use tempfile::TempDir;

use super::cluster::Cluster;

/// The token files and the HTTPS certificate, which must outlive the nodes that use them.
#[derive(Debug)]
pub(crate) struct Production {
    dir: TempDir,
}

impl Production {
    pub(crate) const ADMIN_TOKEN: &str = "admin-token-for-tests";
    pub(crate) const CLIENT_TOKEN: &str = "client-token-for-tests";

    /// Creates a CA, and a certificate for `hosts` and the loopback addresses.
    pub(crate) fn new(hosts: &[&str]) -> Self {
        let dir = TempDir::new().unwrap();
        let hosts: Vec<_> = hosts.iter().map(|&host| host.to_owned()).collect();
        let authority = CertificateAuthority::create("web").unwrap();
        let issued = authority.issue(Role::Node, "web", &hosts).unwrap();
        authority.save(dir.path(), IfExists::Refuse).unwrap();
        issued.save(dir.path(), IfExists::Refuse).unwrap();

        fs::write(dir.path().join("admin.token"), Self::ADMIN_TOKEN).unwrap();
        fs::write(dir.path().join("client.token"), Self::CLIENT_TOKEN).unwrap();
        Self { dir }
    }

    /// The certificate that callers must trust.
    pub(crate) fn ca_file(&self) -> PathBuf {
        self.dir.path().join("ca.pem")
    }

    /// The `[http]` table of `node.toml`. More `[[http.tokens]]` may follow it.
    pub(crate) fn settings(&self) -> String {
        let dir = self.dir.path().display();
        format!(
            "[http]
            listen = '127.0.0.1:0'
            probe_listen = '127.0.0.1:0'
            tls_cert = '{dir}/node.pem'
            tls_key = '{dir}/node.key'

            [[http.tokens]]
            file = '{dir}/admin.token'
            role = 'admin'

            [[http.tokens]]
            file = '{dir}/client.token'
            role = 'client'
            "
        )
    }

    /// Starts nodes that all store every key, and sets `secret_keys` in each of `policies`.
    pub(crate) async fn start(&self, nodes: u8, policies: &str) -> Cluster {
        let policies = with_secret_keys(policies);
        Cluster::start_with(nodes.into(), nodes, &policies, &self.settings()).await
    }
}

fn with_secret_keys(policies: &str) -> String {
    let mut lines = Vec::new();
    for line in policies.lines() {
        if !line.starts_with("secret_keys") {
            lines.push(line);
        }
        let table = line.strip_prefix("[policy.");
        if table.is_some_and(|name| !name.contains('.')) {
            lines.push("secret_keys = true");
        }
    }
    lines.join("\n")
}
