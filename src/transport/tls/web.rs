//! TLS for TCP listeners such as HTTPS. The operator supplies a certificate from any CA, since
//! these clients do not know the cluster's own.
//!
//! Unlike QUIC it also accepts TLS 1.2, the most that Envoy offers to an upstream by default. There
//! is no 0-RTT, because a replayed check would count twice.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::RwLock;
use ratelimit_core::protocol::admin::CertKind;
use ratelimit_core::text;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoClientAuth, NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{RootCertStore, ServerConfig};
use x509_parser::prelude::{FromDer as _, Validity, X509Certificate};

use super::crypto::provider;
use super::expiry::{CertExpiry, validity_of};
use super::revocation::Revocations;
use crate::secret_file;

/// Files are read only up to this size. A system's whole CA bundle is about a quarter of it.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The PEM files of a TLS listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebTlsFiles {
    /// The listener's certificate, followed by any intermediates.
    pub cert: PathBuf,
    pub key: PathBuf,
    /// The CAs of the clients that may connect. If `None`, clients need no certificate.
    pub client_ca: Option<PathBuf>,
}

/// Why a listener's TLS files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum WebTlsError {
    #[error("cannot read the {what} in {path}; check that it exists and is readable by this user")]
    Read {
        what: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error(
        "there is no {what} in {path}; it must be PEM, with a section like -----BEGIN {section}-----"
    )]
    NoPemSection {
        what: &'static str,
        path: PathBuf,
        section: &'static str,
    },
    /// The contents are damaged or use an unsupported algorithm.
    #[error(
        "cannot use the {what} in {path} ({reason}); replace it with a valid RSA, ECDSA or Ed25519 one"
    )]
    Unusable {
        what: &'static str,
        path: PathBuf,
        reason: String,
    },
    #[error(
        "the private key in {key} does not match the first certificate in {cert}; use a matching \
         pair, with the listener's own certificate before any intermediates"
    )]
    KeyMismatch { cert: PathBuf, key: PathBuf },
    #[error("cannot set up TLS")]
    Tls(#[from] rustls::Error),
}

#[derive(Debug)]
struct LoadedConfig {
    config: Arc<ServerConfig>,
    client_roots: Arc<RootCertStore>,
    /// The certificate's validity period, if it can be parsed.
    validity: Option<Validity>,
}

/// A TCP listener's TLS configuration, which can be reloaded from its files.
#[derive(Debug)]
pub struct WebTls {
    files: WebTlsFiles,
    protocols: Vec<Vec<u8>>,
    current: RwLock<LoadedConfig>,
    revocations: Revocations,
}

impl WebTls {
    /// Reads the files. `protocols` are the ALPN protocols, in order of preference.
    pub fn load(files: WebTlsFiles, protocols: &[&[u8]]) -> Result<Self, WebTlsError> {
        let protocols: Vec<_> = protocols.iter().map(|name| name.to_vec()).collect();
        let current = RwLock::new(load_config(&files, &protocols)?);
        Ok(Self {
            files,
            protocols,
            current,
            revocations: Revocations::default(),
        })
    }

    /// Applies `revocations` to the certificates of clients.
    #[must_use]
    pub fn with_revocations(self, revocations: Revocations) -> Self {
        Self {
            revocations,
            ..self
        }
    }

    /// The revocations for a new connection. The handshake does not check them.
    pub fn revocations(&self) -> Revocations {
        let roots = Arc::clone(&self.current.read().client_roots);
        self.revocations.for_roots(roots)
    }

    /// Reads the files again. New connections use the result; on failure the old configuration
    /// remains.
    pub fn reload(&self) -> Result<(), WebTlsError> {
        let loaded = load_config(&self.files, &self.protocols)?;
        *self.current.write() = loaded;
        Ok(())
    }

    /// The configuration for a new connection.
    pub fn current(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current.read().config)
    }

    pub fn expiry(&self) -> Option<CertExpiry> {
        Some(CertExpiry {
            kind: CertKind::Https,
            file: self.files.cert.clone(),
            validity: self.current.read().validity.clone()?,
        })
    }
}

fn load_config(files: &WebTlsFiles, protocols: &[Vec<u8>]) -> Result<LoadedConfig, WebTlsError> {
    let key = load_certified_key(files)?;
    let validity = key.cert.first().and_then(|cert| validity_of(cert));
    let client_roots = load_client_roots(files)?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13, &TLS12])?
        .with_client_cert_verifier(verifier(files, &client_roots)?)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
    config.alpn_protocols = protocols.to_vec();
    config.max_early_data_size = 0;
    if files.client_ca.is_some() {
        // Disable session resumption, so that every connection verifies its certificate.
        config.send_tls13_tickets = 0;
        config.session_storage = Arc::new(NoServerSessionStorage {});
    }
    Ok(LoadedConfig {
        config: Arc::new(config),
        client_roots,
        validity,
    })
}

fn load_certified_key(files: &WebTlsFiles) -> Result<Arc<CertifiedKey>, WebTlsError> {
    const WHAT: &str = "private key";
    let chain = load_certificates(&files.cert)?;
    if chain.first().is_some_and(|cert| !is_currently_valid(cert)) {
        tracing::warn!(
            path = %files.cert.display(),
            "this certificate has expired or is not valid yet; clients will refuse it"
        );
    }

    let path = &files.key;
    let unusable = |error: &dyn ToString| WebTlsError::Unusable {
        what: WHAT,
        path: path.clone(),
        reason: error.to_string(),
    };
    let text = read_file(secret_file::open(path), path, WHAT)?;
    let key = PrivateKeyDer::from_pem_slice(&text).map_err(|error| match error {
        pem::Error::NoItemsFound => WebTlsError::NoPemSection {
            what: WHAT,
            path: path.clone(),
            section: "PRIVATE KEY",
        },
        damaged => unusable(&damaged),
    })?;

    let signing_key = provider().key_provider.load_private_key(key);
    let key = CertifiedKey::new(chain, signing_key.map_err(|error| unusable(&error))?);
    match key.keys_match() {
        // The public key cannot be derived from some private keys, so those cannot be checked.
        Ok(()) | Err(rustls::Error::InconsistentKeys(rustls::InconsistentKeys::Unknown)) => {
            Ok(Arc::new(key))
        }
        Err(rustls::Error::InconsistentKeys(_)) => Err(WebTlsError::KeyMismatch {
            cert: files.cert.clone(),
            key: path.clone(),
        }),
        Err(error) => Err(bad_certificate(&files.cert, &error)),
    }
}

fn load_client_roots(files: &WebTlsFiles) -> Result<Arc<RootCertStore>, WebTlsError> {
    let mut roots = RootCertStore::empty();
    if let Some(path) = &files.client_ca {
        for root in load_certificates(path)? {
            let added = roots.add(root);
            added.map_err(|error| bad_certificate(path, &error))?;
        }
    }
    Ok(Arc::new(roots))
}

fn verifier(
    files: &WebTlsFiles,
    roots: &Arc<RootCertStore>,
) -> Result<Arc<dyn ClientCertVerifier>, WebTlsError> {
    let Some(path) = &files.client_ca else {
        return Ok(Arc::new(NoClientAuth));
    };
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), provider()).build();
    verifier
        .map(|verifier| verifier as _)
        .map_err(|error| bad_certificate(path, &error))
}

fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, WebTlsError> {
    const WHAT: &str = "certificate";
    let text = read_file(File::open(path), path, WHAT)?;
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    let chain = chain.map_err(|error| bad_certificate(path, &error))?;
    if chain.is_empty() {
        return Err(WebTlsError::NoPemSection {
            what: WHAT,
            path: path.to_owned(),
            section: "CERTIFICATE",
        });
    }
    Ok(chain)
}

fn bad_certificate(path: &Path, reason: &dyn ToString) -> WebTlsError {
    WebTlsError::Unusable {
        what: "certificate",
        path: path.to_owned(),
        reason: reason.to_string(),
    }
}

fn read_file(
    file: io::Result<File>,
    path: &Path,
    what: &'static str,
) -> Result<Vec<u8>, WebTlsError> {
    let mut text = Vec::new();
    let result = file.and_then(|file| {
        text::decode(file)
            .take(MAX_FILE_BYTES)
            .read_to_end(&mut text)
    });
    result.map_err(|source| WebTlsError::Read {
        what,
        path: path.to_owned(),
        source,
    })?;
    Ok(text)
}

/// Whether the certificate is within its validity period. One that cannot be parsed passes here.
fn is_currently_valid(der: &CertificateDer<'_>) -> bool {
    X509Certificate::from_der(der).map_or(true, |(_, cert)| cert.validity().is_valid())
}
#[cfg(test)]
mod tests {
    use ratelimit_core::types::Role;

    use super::*;
    use crate::certs::CertificateAuthority;

    /// A directory with two certificates from one CA, and some invalid files.
    fn files() -> tempfile::TempDir {
        let dir = tempfile::TempDir::new().unwrap();
        let put = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        let authority = CertificateAuthority::create("web").unwrap();
        put("ca.pem", authority.cert_pem());
        for name in ["one", "two"] {
            let issued = authority.issue(Role::Node, name, &["localhost".into()]);
            let issued = issued.unwrap();
            put(&format!("{name}.pem"), issued.cert_pem());
            put(&format!("{name}.key"), issued.key_pem());
        }
        put("empty", "");
        put(
            "damaged",
            "-----BEGIN CERTIFICATE-----\n!!\n-----END CERTIFICATE-----\n",
        );
        put(
            "no-key",
            "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n",
        );
        put(
            "no-cert",
            "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
        );
        dir
    }

    fn load(dir: &Path, [cert, key, ca]: [&str; 3]) -> Result<WebTls, WebTlsError> {
        let files = WebTlsFiles {
            cert: dir.join(cert),
            key: dir.join(key),
            client_ca: (!ca.is_empty()).then(|| dir.join(ca)),
        };
        WebTls::load(files, &[b"h2"])
    }

    #[test]
    fn errors_name_the_file_and_a_remedy() {
        let dir = files();
        let exists = "check that it exists";
        let valid = "replace it with a valid";
        for (names, file, advice) in [
            (["missing", "one.key", ""], "missing", exists),
            (["one.pem", "missing", ""], "missing", exists),
            (["one.pem", "one.key", "missing"], "missing", exists),
            (["empty", "one.key", ""], "empty", "BEGIN CERTIFICATE"),
            (["one.key", "one.key", ""], "one.key", "BEGIN CERTIFICATE"),
            (["one.pem", "one.pem", ""], "one.pem", "BEGIN PRIVATE KEY"),
            (["one.pem", "empty", ""], "empty", "BEGIN PRIVATE KEY"),
            (
                ["one.pem", "one.key", "empty"],
                "empty",
                "BEGIN CERTIFICATE",
            ),
            (["damaged", "one.key", ""], "damaged", valid),
            (["no-cert", "one.key", ""], "no-cert", valid),
            (["one.pem", "no-key", ""], "no-key", valid),
            (["one.pem", "one.key", "no-cert"], "no-cert", valid),
            (["one.pem", "two.key", ""], "two.key", "does not match"),
        ] {
            let error = load(dir.path(), names).unwrap_err().to_string();
            let path = dir.path().join(file).display().to_string();
            assert!(error.contains(advice), "{names:?}: {error}");
            assert!(error.contains(&path), "{names:?}: {error}");
        }
    }

    #[test]
    fn early_data_is_disabled() {
        let dir = files();
        for ca in ["", "ca.pem"] {
            let tls = load(dir.path(), ["one.pem", "one.key", ca]).unwrap();
            let config = tls.current();
            assert_eq!(config.max_early_data_size, 0);
            assert_eq!(config.alpn_protocols, [b"h2"]);
        }
    }

    #[test]
    fn a_failed_reload_keeps_the_old_configuration() {
        let dir = files();
        let tls = load(dir.path(), ["one.pem", "one.key", ""]).unwrap();
        let before = tls.current();
        let copy = |from: &str, to: &str| {
            std::fs::copy(dir.path().join(from), dir.path().join(to)).unwrap();
        };
        copy("two.pem", "one.pem");
        assert!(matches!(tls.reload(), Err(WebTlsError::KeyMismatch { .. })));
        assert!(Arc::ptr_eq(&before, &tls.current()));
        copy("two.key", "one.key");
        tls.reload().unwrap();
        assert!(!Arc::ptr_eq(&before, &tls.current()));
        assert_eq!(tls.expiry().unwrap().file, dir.path().join("one.pem"));
    }
}
