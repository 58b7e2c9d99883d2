//! What one end proves itself with, and by whom it trusts the other.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, RootCertStore};

#[cfg(feature = "server")]
use super::expiry::{CertExpiry, CertKind, not_after_of};
use super::own_key::OwnKey;
use crate::transport::certs::{CertificateAuthority, IssuedCert, MAX_NAME_BYTES, is_valid_name};
use crate::transport::files::{self, CA_CERT};
use crate::transport::role::name_of_certificate;
use crate::transport::{CertError, Role};

/// The authority that one end trusts, and the certificate and key it proves itself with.
///
/// Checked when made: the certificate is in its time (but see [`Credentials::load_even_expired`]), signed
/// by the authority, has its role and belongs to its key. Clones share the certificate: see
/// [`Credentials::reload`].
#[derive(Clone)]
pub struct Credentials {
    pub(super) roots: Arc<RootCertStore>,
    pub(super) identity: Option<Identity>,
    /// Where the files are, if they were read from any.
    dir: Option<PathBuf>,
    /// When the authority's certificate ends; the first of several.
    #[cfg(feature = "server")]
    authority_ends: Option<x509_parser::prelude::ASN1Time>,
}

/// A certificate with its key.
#[derive(Clone)]
pub(super) struct Identity {
    pub(super) role: Role,
    pub(super) key: Arc<OwnKey>,
    /// What the private key and nothing else gives, under a name of its own.
    #[cfg(feature = "server")]
    reset_secret: ring::hmac::Tag,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials")
            .field("role", &self.role())
            .finish_non_exhaustive()
    }
}

/// PEM texts and where they are from.
struct Texts<'a> {
    ca_file: String,
    ca: &'a [u8],
    identity: Option<IdentityTexts<'a>>,
}

/// A certificate and its key, each with its file.
struct IdentityTexts<'a> {
    role: Role,
    cert_file: String,
    cert: &'a [u8],
    key_file: String,
    key: &'a [u8],
    expired: Expired,
}

/// What becomes of a certificate whose time is over.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expired {
    Refuse,
    Accept,
}

impl Credentials {
    /// Reads `ca.pem` and the certificate and key of `role` from a directory as
    /// `ratelimitctl certs` makes it.
    ///
    /// # Errors
    /// [`CertError`], naming the file and what to do about it.
    pub fn load(dir: &Path, role: Role) -> Result<Self, CertError> {
        Self::read(dir, role, Expired::Refuse)
    }

    /// The same, also if the certificate has expired. That is for a node that starts: all who check it refuse
    /// the node until [`Credentials::reload`] finds a new one, but those who ask over HTTP need not wait.
    ///
    /// # Errors
    /// [`CertError`], naming the file and what to do about it.
    pub fn load_allow_expired(dir: &Path, role: Role) -> Result<Self, CertError> {
        Self::read(dir, role, Expired::Accept)
    }

    fn read(dir: &Path, role: Role, expired: Expired) -> Result<Self, CertError> {
        let path = |name: &str| dir.join(name);
        let shown = |name: &str| path(name).display().to_string();
        let (cert, key) = (files::cert_file(role), files::key_file(role));
        let ca = files::read(&path(CA_CERT), "init")?;
        let cert_pem = files::read(&path(cert), files::command(role))?;
        let key_pem = files::read(&path(key), files::command(role))?;
        let read = Self::from_texts(&Texts {
            ca_file: shown(CA_CERT),
            ca: &ca,
            identity: Some(IdentityTexts {
                role,
                cert_file: shown(cert),
                cert: &cert_pem,
                key_file: shown(key),
                key: &key_pem,
                expired,
            }),
        })?;
        Ok(Self {
            dir: Some(dir.to_owned()),
            ..read
        })
    }

    /// Reads the files of [`Credentials::load`] again. Whatever uses these credentials, or clones of them,
    /// shows the certificate that is there now on connections that begin later; open ones live on.
    /// False if it is the same as before, or there are no such files.
    ///
    /// # Errors
    /// [`CertError`]; the old certificate stays. The new one must have the same name and authority.
    pub fn reload(&self) -> Result<bool, CertError> {
        let (Some(dir), Some(own)) = (&self.dir, &self.identity) else {
            return Ok(false);
        };
        let read = Self::load(dir, own.role)?;
        let shown = |name: &str| dir.join(name).display().to_string();
        if read.roots.roots != self.roots.roots {
            return Err(CertError::AuthorityChanged {
                file: shown(CA_CERT),
            });
        }
        // Nodes know each other by these names.
        let (name, found) = (self.name(), read.name());
        if name != found {
            return Err(CertError::NameChanged {
                file: shown(files::cert_file(own.role)),
                name: name.unwrap_or_default(),
                found: found.unwrap_or_default(),
            });
        }
        let Some(read) = read.identity else {
            return Ok(false);
        };
        let renewed = read.key.current();
        let is_another = renewed.cert != own.key.current().cert;
        own.key.renew(renewed);
        Ok(is_another)
    }

    /// Reads `ca.pem` alone: enough to ask a node that takes clients without certificates.
    ///
    /// # Errors
    /// [`CertError`], naming the file and what to do about it.
    pub fn load_anonymous(dir: &Path) -> Result<Self, CertError> {
        let path = dir.join(CA_CERT);
        let ca = files::read(&path, "init")?;
        Self::from_texts(&Texts {
            ca_file: path.display().to_string(),
            ca: &ca,
            identity: None,
        })
    }

    /// The credentials of a certificate that was just issued, without files.
    ///
    /// # Errors
    /// [`CertError`], if `issued` is not of `authority`.
    pub fn issued(
        authority: &CertificateAuthority,
        issued: &IssuedCert,
    ) -> Result<Self, CertError> {
        Self::from_texts(&Texts {
            ca_file: CA_CERT.to_owned(),
            ca: authority.cert_pem().as_bytes(),
            identity: Some(IdentityTexts {
                role: issued.role(),
                cert_file: files::cert_file(issued.role()).to_owned(),
                cert: issued.cert_pem().as_bytes(),
                key_file: files::key_file(issued.role()).to_owned(),
                key: issued.key_pem().as_bytes(),
                expired: Expired::Refuse,
            }),
        })
    }

    /// Trust in `authority`, and nothing to prove oneself with.
    ///
    /// # Errors
    /// [`CertError`], if the authority's certificate cannot be read.
    pub fn anonymous(authority: &CertificateAuthority) -> Result<Self, CertError> {
        Self::from_texts(&Texts {
            ca_file: CA_CERT.to_owned(),
            ca: authority.cert_pem().as_bytes(),
            identity: None,
        })
    }

    /// The role of the certificate, if there is one.
    pub fn role(&self) -> Option<Role> {
        self.identity.as_ref().map(|identity| identity.role)
    }

    /// The name in the certificate, if there is one.
    pub(crate) fn name(&self) -> Option<String> {
        let key = self.identity.as_ref()?.key.current();
        name_of_certificate(key.cert.first()?)
    }

    /// When the certificate ends, and the authority's.
    #[cfg(feature = "server")]
    pub(crate) fn expiries(&self) -> Vec<CertExpiry> {
        let term = |kind, name: &str, ends| CertExpiry {
            kind,
            file: self.dir.clone().unwrap_or_default().join(name),
            not_after: ends,
        };
        let own = self.identity.as_ref().and_then(|own| {
            let ends = not_after_of(own.key.current().cert.first()?)?;
            Some(term(CertKind::Node, files::cert_file(own.role), ends))
        });
        let authority = self.authority_ends;
        let authority = authority.map(|ends| term(CertKind::Authority, CA_CERT, ends));
        own.into_iter().chain(authority).collect()
    }

    /// A secret to sign a node's stateless resets with; `None` without a certificate. A renewed key gives
    /// another one.
    #[cfg(feature = "server")]
    pub(crate) fn reset_secret(&self) -> Option<ring::hmac::Tag> {
        let identity = self.identity.as_ref();
        identity.map(|identity| identity.reset_secret)
    }

    fn from_texts(texts: &Texts<'_>) -> Result<Self, CertError> {
        let mut roots = RootCertStore::empty();
        let authorities = certificates(texts.ca, &texts.ca_file)?;
        #[cfg(feature = "server")]
        let authority_ends = authorities.iter().filter_map(|it| not_after_of(it)).min();
        for root in authorities {
            roots
                .add(root)
                .map_err(|error| unusable(&texts.ca_file, "certificate", &error))?;
        }
        let roots = Arc::new(roots);
        let identity = match &texts.identity {
            Some(texts) => Some(Identity::from_texts(texts, &roots)?),
            None => None,
        };
        Ok(Self {
            roots,
            identity,
            dir: None,
            #[cfg(feature = "server")]
            authority_ends,
        })
    }
}

impl Identity {
    fn from_texts(
        texts: &IdentityTexts<'_>,
        roots: &Arc<RootCertStore>,
    ) -> Result<Self, CertError> {
        let chain = certificates(texts.cert, &texts.cert_file)?;
        check(&chain, roots, texts)?;
        let bad_key = |error: &dyn ToString| unusable(&texts.key_file, "private key", error);
        let key = PrivateKeyDer::from_pem_slice(texts.key).map_err(|error| bad_key(&error))?;
        #[cfg(feature = "server")]
        let reset_secret = reset_secret(&key);
        let key = CertifiedKey::from_der(chain, key, &provider()).map_err(|error| {
            if matches!(error, rustls::Error::InconsistentKeys(_)) {
                CertError::KeyMismatch {
                    file: texts.cert_file.clone(),
                }
            } else {
                bad_key(&error)
            }
        })?;
        Ok(Self {
            role: texts.role,
            key: Arc::new(OwnKey::new(key)),
            #[cfg(feature = "server")]
            reset_secret,
        })
    }
}

/// The secret for stateless resets: the same for all who have the key, known to nobody else.
#[cfg(feature = "server")]
fn reset_secret(key: &PrivateKeyDer<'_>) -> ring::hmac::Tag {
    use ring::hmac::{HMAC_SHA256, Key, sign};
    let key = Key::new(HMAC_SHA256, key.secret_der());
    sign(&key, b"ratelimit stateless reset 1")
}

/// The cryptography of both ends.
pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn certificates(pem: &[u8], file: &str) -> Result<Vec<CertificateDer<'static>>, CertError> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(pem)
        .collect::<Result<_, _>>()
        .map_err(|error| unusable(file, "certificate", &error))?;
    if chain.is_empty() {
        return Err(unusable(file, "certificate", &"it has no PEM section"));
    }
    Ok(chain)
}

/// Every certificate of ours may authenticate a client, so that one check serves all roles.
fn check(
    chain: &[CertificateDer<'static>],
    roots: &Arc<RootCertStore>,
    texts: &IdentityTexts<'_>,
) -> Result<(), CertError> {
    let (role, file) = (texts.role, texts.cert_file.as_str());
    let Some((own, intermediates)) = chain.split_first() else {
        return Err(unusable(file, "certificate", &"it is empty"));
    };
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), provider())
        .build()
        .map_err(|error| unusable(CA_CERT, "certificate", &error))?;
    let verify = |at| verifier.verify_client_cert(own, intermediates, at);
    let verified = match verify(UnixTime::now()) {
        // All else must have been right when it ended.
        Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext {
            not_after,
            ..
        })) if texts.expired == Expired::Accept => verify(not_after),
        verified => verified,
    };
    let file_name = || file.to_owned();
    verified.map_err(|error| match error {
        rustls::Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        ) => CertError::Expired { file: file_name() },
        rustls::Error::InvalidCertificate(
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
        ) => CertError::NotYetValid { file: file_name() },
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => CertError::UnknownIssuer { file: file_name() },
        other => unusable(file, "certificate", &other),
    })?;
    if Role::of_certificate(own) != Some(role) {
        return Err(CertError::WrongRole {
            file: file_name(),
            needed: role,
        });
    }
    // Another authority's tools may have made it. The nodes of a cluster could not take note of this one.
    if role == Role::Node && name_of_certificate(own).is_some_and(|name| !is_valid_name(&name)) {
        let reason =
            format!("its name has more than {MAX_NAME_BYTES} bytes, or control characters");
        return Err(unusable(file, "certificate", &reason));
    }
    Ok(())
}

fn unusable(file: &str, what: &'static str, reason: &dyn ToString) -> CertError {
    CertError::Unusable {
        file: file.to_owned(),
        what,
        reason: reason.to_string(),
    }
}
