//! The trusted CAs and the certificate of one end of a connection.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::RwLock;
use ratelimit_core::api::{CertError, new_cert_error};
use ratelimit_core::protocol::admin::CertKind;
use ratelimit_core::types::{MAX_NAME_BYTES, Role};
use rustls::client::ResolvesClientCert;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, RootCertStore, SignatureScheme};
use x509_parser::prelude::Validity;

use super::crypto::provider;
use super::expiry::{CertExpiry, validity_of};
use super::revocation::{IfFaulty, Revocations};
use crate::error::unusable;
use crate::files;
use crate::files::CA_CERT;
use crate::subject::{common_name, is_valid_name, role_of};

/// The CA that a client or node trusts, and the certificate and key that it authenticates with.
///
/// Loading verifies that the certificate is currently valid, is signed by the CA, has the expected
/// role and matches its key. Clones share the certificate, so [`reload`](Self::reload) affects all
/// of them.
#[derive(Clone)]
pub struct Credentials {
    roots: Arc<RootCertStore>,
    revocations: Revocations,
    /// `None` for anonymous credentials.
    identity: Option<Arc<TlsIdentity>>,
    /// The directory that the files were read from, if any.
    dir: Option<PathBuf>,
    /// The validity period of the CA certificate that expires first.
    ca_validity: Arc<RwLock<Option<Validity>>>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("role", &self.role())
            .finish_non_exhaustive()
    }
}

impl Credentials {
    /// Reads `ca.pem`, and the certificate and key for `role`, from a directory created by
    /// `ratelimitctl certs`.
    ///
    /// If the directory has revocation lists, `crl*.pem`, the certificates on them are rejected. A
    /// problem with a list is logged, and does not keep the credentials from loading.
    ///
    /// # Errors
    /// Fails if a file is missing or invalid, if the directory cannot be listed, or if the
    /// certificate does not verify.
    pub fn load(dir: impl AsRef<Path>, role: Role) -> Result<Self, CertError> {
        Self::load_with(dir.as_ref(), role, IfExpired::Reject).and_then(Self::with_revocation_list)
    }

    /// Reads only `ca.pem` and any `crl*.pem`. That is enough for a node that accepts clients
    /// without certificates.
    ///
    /// # Errors
    /// Fails if the file is missing or invalid.
    pub fn load_anonymous(dir: impl AsRef<Path>) -> Result<Self, CertError> {
        let mut credentials = Self::trusting(&Pem::read(dir.as_ref(), CA_CERT, "init")?)?;
        credentials.dir = Some(dir.as_ref().to_owned());
        credentials.with_revocation_list()
    }

    /// A node that has refused a list on a reload must still be able to restart.
    fn with_revocation_list(self) -> Result<Self, CertError> {
        // A directory that cannot be listed, such as one with mode 0711, would hide all lists.
        if let Some(dir) = &self.dir {
            files::revocation_lists(dir)?;
        }
        if let Err(error) = self.load_revocation_list(IfFaulty::Skip) {
            tracing::error!("revoked certificates may be accepted: {error}");
        }
        Ok(self)
    }

    fn load_revocation_list(&self, if_faulty: IfFaulty) -> Result<bool, CertError> {
        let Some(dir) = &self.dir else {
            return Ok(false);
        };
        let own_key = self.identity.as_ref().map(|identity| identity.current());
        let own_chain = own_key.as_ref().map(|key| key.cert.as_slice());
        self.revocations
            .load(dir, own_chain.unwrap_or_default(), if_faulty)
    }

    fn load_with(dir: &Path, role: Role, if_expired: IfExpired) -> Result<Self, CertError> {
        let command = files::issue_command(role);
        let ca = Pem::read(dir, CA_CERT, "init")?;
        let cert = Pem::read(dir, &files::cert_file(role), command)?;
        let key = Pem::read(dir, &files::key_file(role), command)?;
        let mut credentials = Self::trusting(&ca)?;
        let identity = TlsIdentity::new(role, &cert, &key, &credentials.roots, if_expired)?;
        credentials.identity = Some(Arc::new(identity));
        credentials.dir = Some(dir.to_owned());
        Ok(credentials)
    }

    /// Creates anonymous credentials from a CA's certificate in memory.
    #[cfg(feature = "issuing")]
    pub(crate) fn from_ca_pem(ca_pem: &str) -> Result<Self, CertError> {
        Self::trusting(&Pem::in_memory(CA_CERT, ca_pem))
    }

    /// Verifies and adds a certificate and key in memory.
    #[cfg(feature = "issuing")]
    pub(crate) fn with_identity(
        mut self,
        role: Role,
        cert_pem: &str,
        key_pem: &str,
    ) -> Result<Self, CertError> {
        let cert = Pem::in_memory(&files::cert_file(role), cert_pem);
        let key = Pem::in_memory(&files::key_file(role), key_pem);
        let identity = TlsIdentity::new(role, &cert, &key, &self.roots, IfExpired::Reject)?;
        self.identity = Some(Arc::new(identity));
        Ok(self)
    }

    /// Creates anonymous credentials that trust every certificate in `ca`.
    fn trusting(ca: &Pem) -> Result<Self, CertError> {
        let certs = ca.certificates()?;
        let mut roots = RootCertStore::empty();
        for cert in &certs {
            roots
                .add(cert.clone())
                .map_err(|error| unusable(&ca.file, "certificate", error))?;
        }
        let roots = Arc::new(roots);
        let validities = certs.iter().filter_map(|cert| validity_of(cert));
        let ca_validity = validities.min_by_key(|validity| validity.not_after);
        Ok(Self {
            revocations: Revocations::default().for_roots(Arc::clone(&roots)),
            roots,
            identity: None,
            dir: None,
            ca_validity: Arc::new(RwLock::new(ca_validity)),
        })
    }

    /// Reads the certificate and key again. New connections use them; open ones are unaffected.
    /// A client with a client or admin certificate does this by itself whenever it connects.
    ///
    /// Returns whether the certificate changed. Credentials that were not loaded from files never
    /// do.
    ///
    /// # Errors
    /// Fails like [`load`](Self::load), and also if the certificate's name or `ca.pem` has changed.
    /// The old certificate then stays in use.
    pub fn reload(&self) -> Result<bool, CertError> {
        let (Some(dir), Some(identity)) = (&self.dir, &self.identity) else {
            return Ok(false);
        };
        let reloaded = Self::load_with(dir, identity.role, IfExpired::Reject)?;
        let path_of = |name: &str| dir.join(name).display().to_string();
        if reloaded.roots.roots != self.roots.roots {
            return Err(new_cert_error::authority_changed(path_of(CA_CERT)));
        }

        // A CA that was renewed with its old key, as cert-manager does it, is still the same root.
        self.ca_validity
            .write()
            .clone_from(&reloaded.ca_validity.read());

        // Nodes identify each other by these names.
        let name = self.name();
        let found = reloaded.name();
        if name != found {
            return Err(new_cert_error::name_changed(
                path_of(&files::cert_file(identity.role)),
                name.unwrap_or_default(),
                found.unwrap_or_default(),
            ));
        }

        let Some(reloaded) = reloaded.identity else {
            return Ok(false);
        };
        let key = reloaded.current();
        let changed = key.cert != identity.current().cert;
        identity.replace(key);
        Ok(changed)
    }

    /// Reads the files `crl*.pem` again, and closes the connections whose other end they revoke.
    /// Without such a file, nothing is revoked. Returns whether the lists changed.
    ///
    /// # Errors
    /// Fails if a list is invalid, or names these credentials' own certificate. The old lists then
    /// stay in use.
    pub fn reload_revocation_list(&self) -> Result<bool, CertError> {
        self.load_revocation_list(IfFaulty::Refuse)
    }

    /// The certificate's role, or `None` for anonymous credentials.
    pub fn role(&self) -> Option<Role> {
        self.identity.as_ref().map(|identity| identity.role)
    }

    /// The certificate's common name.
    pub fn name(&self) -> Option<String> {
        common_name(self.identity.as_ref()?.current().cert.first()?)
    }

    pub(super) fn roots(&self) -> Arc<RootCertStore> {
        Arc::clone(&self.roots)
    }

    pub(super) fn identity(&self) -> Option<Arc<TlsIdentity>> {
        self.identity.clone()
    }

    /// These credentials' certificate, combined with other trusted CAs.
    #[cfg(test)]
    pub(super) fn with_roots(self, roots: Arc<RootCertStore>) -> Self {
        Self { roots, ..self }
    }
}

/// A verified certificate and its private key. Each handshake resolves it, so a replacement applies
/// to all later connections.
pub(super) struct TlsIdentity {
    role: Role,
    key: RwLock<Arc<CertifiedKey>>,
    reset_secret: ring::hmac::Tag,
}

impl TlsIdentity {
    fn new(
        role: Role,
        cert: &Pem,
        key: &Pem,
        roots: &Arc<RootCertStore>,
        if_expired: IfExpired,
    ) -> Result<Self, CertError> {
        let chain = cert.certificates()?;
        verify_chain(&chain, &cert.file, role, roots, if_expired)?;
        let private_key = PrivateKeyDer::from_pem_slice(&key.bytes)
            .map_err(|error| unusable(&key.file, "private key", error))?;
        let reset_secret = derive_reset_secret(&private_key);
        let certified = CertifiedKey::from_der(chain, private_key, &provider()).map_err(
            |error| match error {
                rustls::Error::InconsistentKeys(_) => {
                    new_cert_error::key_mismatch(cert.file.clone())
                }
                error => unusable(&key.file, "private key", error),
            },
        )?;
        Ok(Self {
            role,
            key: RwLock::new(Arc::new(certified)),
            reset_secret,
        })
    }

    fn current(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.key.read())
    }

    pub(super) fn replace(&self, key: Arc<CertifiedKey>) {
        *self.key.write() = key;
    }
}

impl fmt::Debug for TlsIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsIdentity")
            .field("role", &self.role)
            .finish_non_exhaustive()
    }
}

impl ResolvesServerCert for TlsIdentity {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl ResolvesClientCert for TlsIdentity {
    fn resolve(
        &self,
        _root_hints: &[&[u8]],
        _schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// PEM text, and the file name to use in errors about it.
struct Pem {
    file: String,
    bytes: Vec<u8>,
}

impl Pem {
    /// `command` is the `ratelimitctl certs` subcommand that creates the file.
    fn read(dir: &Path, name: &str, command: &'static str) -> Result<Self, CertError> {
        let path = dir.join(name);
        Ok(Self {
            bytes: files::read(&path, command)?,
            file: path.display().to_string(),
        })
    }

    #[cfg(feature = "issuing")]
    fn in_memory(name: &str, text: &str) -> Self {
        Self {
            file: name.to_owned(),
            bytes: text.into(),
        }
    }

    /// Parses the certificates. Fails if there are none.
    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, CertError> {
        let certs: Vec<_> = CertificateDer::pem_slice_iter(&self.bytes)
            .collect::<Result<_, _>>()
            .map_err(|error| unusable(&self.file, "certificate", error))?;
        if certs.is_empty() {
            let reason = "it has no PEM section";
            return Err(unusable(&self.file, "certificate", reason));
        }
        Ok(certs)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum IfExpired {
    Reject,
    Accept,
}

/// Verifies a non-empty `chain` as a client certificate, which works for every role.
fn verify_chain(
    chain: &[CertificateDer<'static>],
    file: &str,
    role: Role,
    roots: &Arc<RootCertStore>,
    if_expired: IfExpired,
) -> Result<(), CertError> {
    use CertificateError::{
        BadSignature, Expired, ExpiredContext, NotValidYet, NotValidYetContext, UnknownIssuer,
    };
    use rustls::Error::InvalidCertificate;

    let (leaf, intermediates) = chain.split_first().expect("the chain is not empty");
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), provider())
        .build()
        .map_err(|error| unusable(CA_CERT, "certificate", error))?;
    let verify_at = |time| verifier.verify_client_cert(leaf, intermediates, time);
    let mut result = verify_at(UnixTime::now());
    if if_expired == IfExpired::Accept
        && let Err(InvalidCertificate(ExpiredContext { not_after, .. })) = result
    {
        // Everything else about it must have been valid at the time it expired.
        result = verify_at(not_after);
    }

    let file = file.to_owned();
    if let Err(error) = result {
        return Err(match error {
            InvalidCertificate(Expired | ExpiredContext { .. }) => new_cert_error::expired(file),
            InvalidCertificate(NotValidYet | NotValidYetContext { .. }) => {
                new_cert_error::not_yet_valid(file)
            }
            InvalidCertificate(UnknownIssuer | BadSignature) => {
                new_cert_error::unknown_issuer(file)
            }
            error => unusable(file, "certificate", error),
        });
    }

    if role_of(leaf) != Some(role) {
        return Err(new_cert_error::wrong_role(file, role));
    }
    // A certificate from other tools can have a name that the cluster's roster cannot store.
    if role == Role::Node && common_name(leaf).is_some_and(|name| !is_valid_name(&name)) {
        let reason =
            format!("its name has more than {MAX_NAME_BYTES} bytes, or control characters");
        return Err(unusable(file, "certificate", reason));
    }
    Ok(())
}

fn derive_reset_secret(private_key: &PrivateKeyDer<'_>) -> ring::hmac::Tag {
    use ring::hmac::{HMAC_SHA256, Key, sign};
    let key = Key::new(HMAC_SHA256, private_key.secret_der());
    sign(&key, b"ratelimit stateless reset 1")
}

/// Like [`Credentials::load`], but accepts an expired certificate. A node can then start and serve
/// HTTP, although QUIC clients and peers reject it until it reloads a new certificate.
///
/// # Errors
/// The same as for [`Credentials::load`], apart from the expiry.
pub fn load_allow_expired(dir: impl AsRef<Path>, role: Role) -> Result<Credentials, CertError> {
    Credentials::load_with(dir.as_ref(), role, IfExpired::Accept)?.with_revocation_list()
}

/// Whether a client that connects to `host`, a DNS name or IP address, accepts the certificate.
pub fn is_valid_for(credentials: &Credentials, host: &str) -> bool {
    use rustls::pki_types::ServerName;
    use rustls::server::ParsedCertificate;

    let Some(identity) = &credentials.identity else {
        return false;
    };
    let key = identity.current();
    let Ok(cert) = key.end_entity_cert().and_then(ParsedCertificate::try_from) else {
        return false;
    };
    let Ok(name) = ServerName::try_from(host) else {
        return false;
    };
    rustls::client::verify_server_name(&cert, &name).is_ok()
}

/// Whether `credentials` have a certificate from files, which [`Credentials::reload`] can replace.
pub const fn is_reloadable(credentials: &Credentials) -> bool {
    credentials.dir.is_some() && credentials.identity.is_some()
}

/// The revocation lists that all clones of `credentials` share.
pub const fn revocations_of(credentials: &Credentials) -> &Revocations {
    &credentials.revocations
}

/// The expiry dates of the certificate and of the CA.
pub fn expiries_of(credentials: &Credentials) -> Vec<CertExpiry> {
    let expiry = |kind, name: &str, validity| CertExpiry {
        kind,
        file: credentials.dir.clone().unwrap_or_default().join(name),
        validity,
    };
    let own = credentials.identity.as_ref().and_then(|identity| {
        let validity = validity_of(identity.current().cert.first()?)?;
        let file = files::cert_file(identity.role);
        Some(expiry(CertKind::Node, &file, validity))
    });
    let ca_validity = credentials.ca_validity.read().clone();
    let ca = ca_validity.map(|validity| expiry(CertKind::Authority, CA_CERT, validity));
    own.into_iter().chain(ca).collect()
}

/// The secret for a node's QUIC stateless resets. It is derived from the private key that was
/// first loaded, so it is the same after a restart.
pub fn reset_secret_of(credentials: &Credentials) -> Option<ring::hmac::Tag> {
    credentials
        .identity
        .as_ref()
        .map(|identity| identity.reset_secret)
}
