//! Makes a cluster's certificate authority and the certificates of nodes, clients and admins.
//!
//! All keys are Ed25519. A directory of certificates holds
//!
//! | file | what | mode |
//! |---|---|---|
//! | `ca.pem` | the authority's certificate; everybody needs it | 0644 |
//! | `ca.key` | the authority's key; only who issues certificates needs it | 0600 |
//! | `node.pem`, `node.key` | a node's | 0644, 0600 |
//! | `client.pem`, `client.key` | a client's | 0644, 0600 |
//! | `admin.pem`, `admin.key` | the command line's | 0644, 0600 |
//!
//! Certificates live in wall time, which is read here and nowhere else in this room.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ED25519, date_time_ymd,
};
use rustls::pki_types::UnixTime;

pub use super::files::IfExists;
use super::files::{self, CA_CERT, CA_KEY, NewFile};
use super::{CertError, Role};

/// How long an authority is valid: ten years, since replacing it means touching every machine.
pub const CA_VALIDITY: Duration = Duration::from_secs(3652 * 86_400);

/// How long a certificate is valid: 825 days, the longest that every TLS library accepts.
pub const CERT_VALIDITY: Duration = Duration::from_secs(825 * 86_400);

/// Longest name in a certificate, in bytes: that of X.509 (RFC 5280, `ub-common-name`), and what the
/// nodes of a cluster note of each other.
pub const MAX_NAME_BYTES: usize = 64;

/// Certificates are valid from an hour before they are made, for machines whose clocks are late.
const LATE_CLOCKS: Duration = Duration::from_secs(3600);

/// 2026-01-01, before this was written: a clock that shows less is not set yet, and what is made by it has often
/// ended already.
const CLOCK_LEAST: Duration = Duration::from_secs(1_767_225_600);

/// Names that every certificate bears besides those asked for, so that loopback just works.
const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// What stands before the 32 bytes of an Ed25519 key in PKCS #8 (RFC 8410), version 1, where nothing follows.
const KEY_V1: [u8; 16] = *b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// The same in version 2, where the public key follows.
const KEY_V2: [u8; 16] = *b"\x30\x51\x02\x01\x01\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// A cluster's certificate authority: its certificate and key.
pub struct CertificateAuthority {
    cert_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl std::fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority").finish_non_exhaustive()
    }
}

impl CertificateAuthority {
    /// Makes a new authority in memory; `name` stands in its certificate for people to read.
    ///
    /// # Errors
    /// [`CertError::Generate`], [`CertError::ClockNotSet`].
    pub fn create(name: &str) -> Result<Self, CertError> {
        let key = new_key()?;
        let mut params = CertificateParams::default();
        params.distinguished_name = subject(name, "authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        valid_for(&mut params, now()?, CA_VALIDITY);
        let cert_pem = params.self_signed(&key)?.pem();
        Ok(Self {
            cert_pem,
            issuer: Issuer::new(params, key),
        })
    }

    /// Reads `ca.pem` and `ca.key` from `dir`.
    ///
    /// # Errors
    /// [`CertError`], naming the file and what to do.
    pub fn load(dir: &Path) -> Result<Self, CertError> {
        let text = |name: &str| {
            let path = dir.join(name);
            let bytes = files::read(&path, "init")?;
            String::from_utf8(bytes).map_err(|_| unusable(&path, "PEM text", &"it is not text"))
        };
        let (cert_pem, key_pem) = (text(CA_CERT)?, text(CA_KEY)?);
        let key = KeyPair::from_pem(&key_pem)
            .map_err(|error| unusable(&dir.join(CA_KEY), "private key", &error))?;
        let issuer = Issuer::from_ca_cert_pem(&cert_pem, key)
            .map_err(|error| unusable(&dir.join(CA_CERT), "certificate", &error))?;
        Ok(Self { cert_pem, issuer })
    }

    /// Writes `ca.pem` and `ca.key` into `dir` (made if it is not there) and names them.
    ///
    /// # Errors
    /// [`CertError::Exists`] if one is there already and `existing` does not allow it;
    /// [`CertError::Write`].
    pub fn save(&self, dir: &Path, existing: IfExists) -> Result<Vec<PathBuf>, CertError> {
        let cert = NewFile {
            name: CA_CERT,
            text: &self.cert_pem,
            secret: false,
        };
        let key = NewFile {
            name: CA_KEY,
            text: &self.issuer.key().serialize_pem(),
            secret: true,
        };
        files::write_all(dir, &[key, cert], existing)
    }

    /// Writes `ca.pem` alone into `dir`, as a node or client needs it, and names it; nothing if it
    /// is there already, perhaps with those of others.
    ///
    /// # Errors
    /// [`CertError::Exists`] if another authority's is there and `existing` does not allow it;
    /// [`CertError::Write`].
    pub fn save_cert(&self, dir: &Path, existing: IfExists) -> Result<Vec<PathBuf>, CertError> {
        let there = std::fs::read_to_string(dir.join(CA_CERT));
        if there.is_ok_and(|there| there.contains(&self.cert_pem)) {
            return Ok(Vec::new());
        }
        let cert = NewFile {
            name: CA_CERT,
            text: &self.cert_pem,
            secret: false,
        };
        files::write_all(dir, &[cert], existing)
    }

    /// The authority's certificate as PEM.
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// Issues a certificate of `role` to `name` (at most [`MAX_NAME_BYTES`]), for `hosts` (DNS names or
    /// IP addresses) and loopback.
    ///
    /// # Errors
    /// [`CertError::InvalidName`], [`CertError::InvalidHostName`], [`CertError::Generate`], [`CertError::ClockNotSet`].
    pub fn issue(&self, role: Role, name: &str, hosts: &[String]) -> Result<IssuedCert, CertError> {
        if !is_valid_name(name) {
            let name = name.to_owned();
            return Err(CertError::InvalidName { name });
        }
        self.issue_at(now()?, role, name, hosts)
    }

    /// Issues a certificate as [`CertificateAuthority::issue`] would have at another time, whatever the name.
    pub(crate) fn issue_at(
        &self,
        since_1970: Duration,
        role: Role,
        name: &str,
        hosts: &[String],
    ) -> Result<IssuedCert, CertError> {
        let key = new_key()?;
        let mut names: Vec<String> = LOOPBACK_NAMES.map(str::to_owned).to_vec();
        names.extend(hosts.iter().cloned());
        names.dedup();
        let mut params = CertificateParams::new(names).map_err(|error| match error {
            rcgen::Error::InvalidAsn1String(_) => CertError::InvalidHostName {
                name: hosts.join(", "),
            },
            other => CertError::Generate(other),
        })?;
        params.distinguished_name = subject(name, role.as_str());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = match role {
            Role::Node => vec![
                ExtendedKeyUsagePurpose::ServerAuth,
                ExtendedKeyUsagePurpose::ClientAuth,
            ],
            Role::Client | Role::Admin => vec![ExtendedKeyUsagePurpose::ClientAuth],
        };
        params.use_authority_key_identifier_extension = true;
        valid_for(&mut params, since_1970, CERT_VALIDITY);
        Ok(IssuedCert {
            role,
            cert_pem: params.signed_by(&key, &self.issuer)?.pem(),
            key_pem: key.serialize_pem(),
        })
    }
}

/// A certificate with its key, in memory.
pub struct IssuedCert {
    role: Role,
    cert_pem: String,
    key_pem: String,
}

impl std::fmt::Debug for IssuedCert {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Issued")
            .field("role", &self.role)
            .finish_non_exhaustive()
    }
}

impl IssuedCert {
    /// The role that the certificate names.
    pub const fn role(&self) -> Role {
        self.role
    }

    /// The certificate as PEM.
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// The private key as PEM (PKCS #8).
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }

    /// Writes the role's two files into `dir` (made if it is not there) and names them.
    ///
    /// # Errors
    /// [`CertError::Exists`] if one is there already and `existing` does not allow it;
    /// [`CertError::Write`].
    pub fn save(&self, dir: &Path, existing: IfExists) -> Result<Vec<PathBuf>, CertError> {
        let cert = NewFile {
            name: files::cert_file(self.role),
            text: &self.cert_pem,
            secret: false,
        };
        let key = NewFile {
            name: files::key_file(self.role),
            text: &self.key_pem,
            secret: true,
        };
        files::write_all(dir, &[key, cert], existing)
    }
}

/// Whether a certificate may have this name.
pub(super) fn is_valid_name(name: &str) -> bool {
    name.len() <= MAX_NAME_BYTES && !name.chars().any(char::is_control)
}

/// A new key in version 1 of PKCS #8: `rcgen` makes version 2, which OpenSSL 3.0 cannot read. If it makes
/// anything else, that is left as it is.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    let made = KeyPair::generate_for(&PKCS_ED25519)?;
    let behind = made.serialized_der().strip_prefix(&KEY_V2);
    match behind.and_then(|rest| rest.first_chunk::<32>()) {
        Some(secret) => KeyPair::try_from([&KEY_V1[..], secret].concat()),
        None => Ok(made),
    }
}

fn subject(name: &str, unit: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::OrganizationName, "distributed-rate-limiter");
    subject.push(DnType::OrganizationalUnitName, unit);
    subject.push(DnType::CommonName, name);
    subject
}

fn valid_for(params: &mut CertificateParams, since_1970: Duration, validity: Duration) {
    let begin = date_time_ymd(1970, 1, 1);
    params.not_before = begin + since_1970.saturating_sub(LATE_CLOCKS);
    params.not_after = begin + since_1970.saturating_add(validity);
}

/// Wall time, since 1970.
fn now() -> Result<Duration, CertError> {
    if_set(Duration::from_secs(UnixTime::now().as_secs()))
}

/// What a clock shows, if it can be right.
fn if_set(since_1970: Duration) -> Result<Duration, CertError> {
    if since_1970 < CLOCK_LEAST {
        return Err(CertError::ClockNotSet);
    }
    Ok(since_1970)
}

fn unusable(path: &Path, what: &'static str, reason: &dyn ToString) -> CertError {
    CertError::Unusable {
        file: path.display().to_string(),
        what,
        reason: reason.to_string(),
    }
}

#[cfg(all(test, feature = "server"))]
mod tests {
    use std::{fs, thread};

    use super::*;
    use crate::transport::tls::Credentials;

    #[test]
    fn no_certificate_is_made_before_the_clock_is_set() {
        for (shown_s, is_set) in [(0, false), (1_767_225_599, false), (1_767_225_600, true)] {
            let shown = if_set(Duration::from_secs(shown_s));
            assert_eq!(shown.is_ok(), is_set, "{shown_s}");
        }
        let said = if_set(Duration::ZERO).unwrap_err().to_string();
        assert!(said.contains("check this machine's clock"), "{said}");
    }

    #[test]
    fn keys_are_written_so_that_every_openssl_reads_them() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let made = CertificateAuthority::create("test").unwrap();
        made.save(dir, IfExists::Refuse).unwrap();
        let authority = CertificateAuthority::load(dir).unwrap();
        let issued = authority.issue(Role::Client, "c", &[]).unwrap();
        issued.save(dir, IfExists::Refuse).unwrap();
        Credentials::load(dir, Role::Client).unwrap();
        for name in [CA_KEY, "client.key"] {
            let text = fs::read_to_string(dir.join(name)).unwrap();
            let key = KeyPair::from_pem(&text).unwrap();
            let begin = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
            let der = key.serialized_der();
            assert!(der.starts_with(begin), "{name}");
            assert_eq!(der.len(), 48, "{name}");
        }
    }

    #[test]
    fn of_many_authorities_saved_at_once_one_is_left_with_its_own_key() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let all = [(); 8].map(|()| CertificateAuthority::create("test").unwrap());
        thread::scope(|scope| {
            for authority in &all {
                scope.spawn(move || authority.save(dir, IfExists::Refuse));
            }
        });
        let text = |name| fs::read_to_string(dir.join(name)).unwrap();
        let left = (text(CA_CERT), text(CA_KEY));
        let own =
            |it: &CertificateAuthority| (it.cert_pem.clone(), it.issuer.key().serialize_pem());
        assert!(all.iter().any(|authority| own(authority) == left));
    }
}
