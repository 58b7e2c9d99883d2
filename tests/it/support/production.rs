//! The set-up of the security checklist: tokens, HTTPS and a probe port.

use std::fs;
use std::path::PathBuf;

use distributed_rate_limiter::Role;
use ratelimit_transport::atomic_file::IfExists;
use ratelimit_transport::certs::CertificateAuthority;
use tempfile::TempDir;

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
}
