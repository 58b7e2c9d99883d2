//! Generates a cluster's certificate authority (CA), and certificates for nodes, clients and
//! admins.
//!
//! All keys are ECDSA P-256, because browsers, Envoy and gRPC do not accept Ed25519 by default. A
//! certificate directory contains some of these files:
//!
//! | file | content | mode |
//! |---|---|---|
//! | `ca.pem` | the CA's certificate, needed everywhere | 0644 |
//! | `ca.key` | the CA's key, needed only to issue certificates | 0600 |
//! | `crl-ID.pem` | the certificates that one CA has revoked, if there are any | 0644 |
//! | `issued/*.pem` | a copy of each certificate that the CA has issued | 0644 |
//! | `node.pem`, `node.key` | a node's certificate and key | 0644, 0600 |
//! | `client.pem`, `client.key` | a client's | 0644, 0600 |
//! | `admin.pem`, `admin.key` | an admin's, for `ratelimitctl` | 0644, 0600 |
//!
//! A file that is replaced keeps its owner, group and mode. What root creates in another user's
//! directory belongs to that user.

use std::fs;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ratelimit_core::api::{CertError, new_cert_error};
use ratelimit_core::text;
use ratelimit_core::types::Role;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use ring::digest::{SHA256, digest};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::extensions::GeneralName;

use super::atomic_file::{self, AtomicFile, IfExists, Readers};
use super::files::{self, CA_CERT, CA_KEY};
use super::subject::{common_name, is_valid_name, role_of};
use crate::error::{generate_error, unusable};
use crate::revoke;
use crate::tls::Credentials;

/// A CA is valid for ten years, since replacing it means updating every machine.
pub const CA_VALIDITY: Duration = Duration::from_hours(3652 * 24);

/// By default, a certificate is valid for 824 days. Apple's platforms refuse more than 825, and
/// that includes the hour by which certificates are backdated.
pub const CERT_VALIDITY: Duration = Duration::from_hours(824 * 24);

/// The maximum length of the name in a certificate, in bytes (RFC 5280, `ub-common-name`).
pub const MAX_NAME_BYTES: usize = ratelimit_core::types::MAX_NAME_BYTES;

/// Certificates are backdated by this much, for machines whose clocks are behind.
const BACKDATE: Duration = Duration::from_secs(3600);

/// 2026-01-01 as Unix time. A clock that shows an earlier date has not been set, and a certificate
/// issued by it could be expired from the start.
#[expect(clippy::duration_suboptimal_units, reason = "it is a Unix time")]
const MIN_PLAUSIBLE_TIME: Duration = Duration::from_secs(1_767_225_600);

/// The subdirectory with a copy of each certificate that a CA has issued.
const ISSUED: &str = "issued";

/// Every certificate includes these names, so that it works on loopback.
const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A cluster's certificate authority: its certificate and private key.
pub struct CertificateAuthority {
    cert_pem: String,
    issuer: Issuer<'static, KeyPair>,
    cert: CertificateDer<'static>,
    /// How long the certificates that it issues are valid.
    lifetime: Duration,
}

impl std::fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CertificateAuthority")
            .finish_non_exhaustive()
    }
}

impl CertificateAuthority {
    /// Generates a new CA in memory. `name` is a label for humans.
    ///
    /// # Errors
    /// [`CertError::Generate`] or [`CertError::ClockNotSet`].
    pub fn create(name: &str) -> Result<Self, CertError> {
        let key = generate_key()?;
        let mut params = CertificateParams::default();
        params.distinguished_name = subject(name, "authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        set_validity(&mut params, unix_now()?, CA_VALIDITY);
        let cert = params.self_signed(&key).map_err(generate_error)?;
        Ok(Self {
            cert_pem: cert.pem(),
            cert: cert.into(),
            lifetime: CERT_VALIDITY,
            issuer: Issuer::new(params, key),
        })
    }

    /// Reads `ca.pem` and `ca.key` from `dir`.
    ///
    /// # Errors
    /// Fails if either file is missing, unreadable or invalid, or if they do not belong together.
    pub fn load(dir: impl AsRef<Path>) -> Result<Self, CertError> {
        let cert_path = dir.as_ref().join(CA_CERT);
        let key_path = dir.as_ref().join(CA_KEY);
        let read_text = |path: &Path| {
            String::from_utf8(files::read(path, "init")?)
                .map_err(|_| unusable(path.display(), "PEM text", "it is not UTF-8"))
        };
        let cert_pem = read_text(&cert_path)?;
        let key_pem = read_text(&key_path)?;
        let key = KeyPair::from_pem(&key_pem)
            .map_err(|error| unusable(key_path.display(), "private key", error))?;
        let cert = find_ca_cert(&cert_pem, &key, &cert_path)?;
        let issuer = Issuer::from_ca_cert_der(&cert, key)
            .map_err(|error| unusable(cert_path.display(), "certificate", error))?;
        Ok(Self {
            cert_pem,
            issuer,
            cert,
            lifetime: CERT_VALIDITY,
        })
    }

    /// Sets how long the certificates that are issued from now on are valid. The default is 824
    /// days, and anything beyond ten years is cut to that.
    #[must_use]
    pub fn with_lifetime(self, lifetime: Duration) -> Self {
        let lifetime = lifetime.min(CA_VALIDITY);
        Self { lifetime, ..self }
    }

    /// Adds the certificates in `cert_files` to this CA's revocation list, and returns its path.
    /// That is `crl-ID.pem` in `dir`, with an ID that is different for each CA.
    ///
    /// # Errors
    /// Fails without a change if a file is unreadable or invalid, or if this CA has not issued one
    /// of the certificates.
    pub fn revoke(
        &self,
        cert_files: &[PathBuf],
        dir: impl AsRef<Path>,
    ) -> Result<Vec<PathBuf>, CertError> {
        let dir = dir.as_ref();
        // Two commands at once must not lose each other's entries.
        let _lock = fs::File::open(dir)
            .and_then(|directory| directory.lock().map(|()| directory))
            .map_err(|error| save_error(dir, error))?;
        let key = self.issuer.key();
        let pem = revoke::extend_list(dir, cert_files, &self.cert, key, CA_VALIDITY)?;
        let name = revocation_list_file(key.public_key_raw());
        let file = PemFile::public(&name, &pem);
        save_all(dir, &[file], IfExists::Replace)
    }

    /// Writes `ca.pem` and `ca.key` to `dir`, creating it if necessary. Returns their paths.
    ///
    /// # Errors
    /// [`CertError::Exists`] or [`CertError::Write`].
    pub fn save(
        &self,
        dir: impl AsRef<Path>,
        if_exists: IfExists,
    ) -> Result<Vec<PathBuf>, CertError> {
        let key_pem = self.issuer.key().serialize_pem();
        let files = [
            PemFile::secret(CA_KEY, &key_pem),
            PemFile::public(CA_CERT, &self.cert_pem),
        ];
        save_all(dir.as_ref(), &files, if_exists)
    }

    /// Writes only `ca.pem` to `dir`, which is all that a node or client needs of the CA, and
    /// returns its path. Writes and returns nothing if the file already includes this CA's
    /// certificate.
    ///
    /// # Errors
    /// [`CertError::Exists`] if it holds only other CAs' certificates, or [`CertError::Write`].
    pub fn save_cert(
        &self,
        dir: impl AsRef<Path>,
        if_exists: IfExists,
    ) -> Result<Vec<PathBuf>, CertError> {
        let dir = dir.as_ref();
        if text::read_to_string(&dir.join(CA_CERT)).is_ok_and(|pem| pem.contains(&self.cert_pem)) {
            return Ok(Vec::new());
        }
        save_all(dir, &[PemFile::public(CA_CERT, &self.cert_pem)], if_exists)
    }

    /// The CA's certificate in PEM format.
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// Issues a certificate with `role` and `name`, valid for `hosts` (DNS names or IP addresses)
    /// and for loopback. The name may have up to [`MAX_NAME_BYTES`] bytes.
    ///
    /// # Errors
    /// [`CertError::InvalidName`], [`CertError::InvalidHostName`], [`CertError::Generate`] or
    /// [`CertError::ClockNotSet`].
    pub fn issue(&self, role: Role, name: &str, hosts: &[String]) -> Result<IssuedCert, CertError> {
        if !is_valid_name(name) {
            let name = name.to_owned();
            return Err(new_cert_error::invalid_name(name));
        }
        if let Some(host) = hosts.iter().find(|host| !is_valid_host(host)) {
            return Err(new_cert_error::invalid_host_name(host.clone()));
        }
        self.issue_at(unix_now()?, role, name, hosts)
    }

    /// Creates credentials that trust this CA, from a certificate in memory.
    ///
    /// # Errors
    /// Fails if this CA has not signed `issued`.
    pub fn credentials(&self, issued: &IssuedCert) -> Result<Credentials, CertError> {
        let anonymous = self.anonymous_credentials()?;
        anonymous.with_identity(issued.role(), issued.cert_pem(), issued.key_pem())
    }

    /// Creates credentials that trust this CA and have no certificate of their own.
    ///
    /// # Errors
    /// Fails if the CA's certificate is invalid.
    pub fn anonymous_credentials(&self) -> Result<Credentials, CertError> {
        Credentials::from_ca_pem(self.cert_pem())
    }

    /// Like [`Self::issue`], but as of `unix_time` and without validating the name and hosts.
    pub(crate) fn issue_at(
        &self,
        unix_time: Duration,
        role: Role,
        name: &str,
        hosts: &[String],
    ) -> Result<IssuedCert, CertError> {
        let key = generate_key()?;
        let mut host_names: Vec<String> = LOOPBACK_NAMES.map(str::to_owned).to_vec();
        host_names.extend(hosts.iter().cloned());
        host_names.dedup();
        let mut params = CertificateParams::new(host_names).map_err(generate_error)?;

        params.distinguished_name = subject(name, role.as_str());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if role == Role::Node {
            let server_auth = ExtendedKeyUsagePurpose::ServerAuth;
            params.extended_key_usages.insert(0, server_auth);
        }

        // Also adds the subject key identifier, which strict verifiers expect.
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, unix_time, self.lifetime);
        let cert = params.signed_by(&key, &self.issuer);
        Ok(IssuedCert {
            role,
            cert_pem: cert.map_err(generate_error)?.pem(),
            key_pem: key.serialize_pem(),
        })
    }
}

/// A newly issued certificate and its private key, in memory.
pub struct IssuedCert {
    role: Role,
    cert_pem: String,
    key_pem: String,
}

impl std::fmt::Debug for IssuedCert {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IssuedCert")
            .field("role", &self.role)
            .finish_non_exhaustive()
    }
}

impl IssuedCert {
    /// The certificate's role.
    pub const fn role(&self) -> Role {
        self.role
    }

    /// The certificate in PEM format.
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// The private key in PEM format (PKCS #8).
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }

    /// Writes the certificate and key to `dir`, creating it if necessary. Returns their paths.
    ///
    /// # Errors
    /// [`CertError::Exists`] or [`CertError::Write`].
    pub fn save(
        &self,
        dir: impl AsRef<Path>,
        if_exists: IfExists,
    ) -> Result<Vec<PathBuf>, CertError> {
        let key_file = files::key_file(self.role);
        let cert_file = files::cert_file(self.role);
        let files = [
            PemFile::secret(&key_file, &self.key_pem),
            PemFile::public(&cert_file, &self.cert_pem),
        ];
        save_all(dir.as_ref(), &files, if_exists)
    }
}

/// Keeps a copy of `cert`, without its key, in the subdirectory `issued` of `dir`. With it, the
/// certificate can be revoked after its own file has been replaced or lost. Returns the copy's path.
///
/// # Errors
/// [`CertError::Write`].
pub fn keep_copy(cert: &IssuedCert, dir: &Path) -> Result<PathBuf, CertError> {
    let name = name_of_copy(cert.cert_pem.as_bytes())
        .ok_or_else(|| unusable(files::cert_file(cert.role), "certificate", "it has no name"))?;
    let dir = dir.join(ISSUED);
    let file = PemFile::public(&name, &cert.cert_pem);
    save_all(&dir, &[file], IfExists::Replace)?;
    Ok(dir.join(name))
}

/// Returns the [copy](keep_copy) in `ca_dir` of the certificate for `role` in `dir`, if both exist.
pub fn find_copy(dir: &Path, role: Role, ca_dir: &Path) -> Option<PathBuf> {
    let pem = text::read(&dir.join(files::cert_file(role))).ok()?;
    let path = ca_dir.join(ISSUED).join(name_of_copy(&pem)?);
    path.exists().then_some(path)
}

/// Returns a name such as `admin-alice-until-2029-04-05-5f0c2a9e41d7.pem`.
fn name_of_copy(pem: &[u8]) -> Option<String> {
    let der = CertificateDer::from_pem_slice(pem).ok()?;
    let (_, cert) = x509_parser::parse_x509_certificate(&der).ok()?;
    let role = role_of(&der)?;
    let is_unsafe = |c: char| !c.is_alphanumeric() && !"-.@".contains(c);
    let holder = common_name(&der)?.replace(is_unsafe, "_");
    let last_day = cert.validity().not_after.to_datetime().date();
    let id = short_id(&der);
    Some(format!("{role}-{holder}-until-{last_day}-{id}.pem"))
}

/// Returns the DNS names and IP addresses, other than loopback, for which the `node.pem` in `dir`
/// is valid, or `None` if there is no readable certificate.
pub fn node_hosts(dir: &Path) -> Option<Vec<String>> {
    let pem = text::read(&dir.join(files::cert_file(Role::Node))).ok()?;
    let der = CertificateDer::from_pem_slice(&pem).ok()?;
    let (_, cert) = x509_parser::parse_x509_certificate(&der).ok()?;
    let names = cert.subject_alternative_name().ok()??;
    let hosts = names
        .value
        .general_names
        .iter()
        .filter_map(host_of)
        .filter(|host| !LOOPBACK_NAMES.contains(&host.as_str()));
    Some(hosts.collect())
}

fn host_of(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let v6 = <[u8; 16]>::try_from(bytes).map(IpAddr::from);
            Some(v4.or(v6).ok()?.to_string())
        }
        _ => None,
    }
}

/// Returns the certificate in `pem` that belongs to `key`. While a CA is being replaced, the file
/// holds both the old and the new certificate.
fn find_ca_cert(
    pem: &str,
    key: &KeyPair,
    path: &Path,
) -> Result<CertificateDer<'static>, CertError> {
    let file = path.display().to_string();
    for der in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        let der = der.map_err(|error| unusable(&file, "certificate", error))?;
        let (_, cert) = x509_parser::parse_x509_certificate(&der)
            .map_err(|error| unusable(&file, "certificate", error))?;
        if cert.public_key().subject_public_key.as_ref() != key.public_key_raw() {
            continue;
        }
        if !cert.is_ca() {
            let reason = "it may not sign other certificates";
            return Err(unusable(file, "CA certificate", reason));
        }
        return Ok(der);
    }
    Err(new_cert_error::key_mismatch(file))
}

/// Whether `host` is an IP address, a DNS name, or a wildcard such as `*.example.org`.
fn is_valid_host(host: &str) -> bool {
    let name = host.strip_prefix("*.").unwrap_or(host);
    ServerName::try_from(name).is_ok()
}

fn generate_key() -> Result<KeyPair, CertError> {
    if ratelimit_core::runtime::simulation::is_active() {
        // ECDSA signatures vary in length, and ring's randomness does not follow the seed. The
        // prefix is that of an Ed25519 key in PKCS #8 (RFC 8410, section 10.3).
        let prefix = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
        let key = [prefix.as_slice(), &rand::random::<[u8; 32]>()].concat();
        return KeyPair::try_from(key).map_err(generate_error);
    }
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(generate_error)
}

fn subject(name: &str, unit: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::OrganizationName, "distributed-rate-limiter");
    subject.push(DnType::OrganizationalUnitName, unit);
    subject.push(DnType::CommonName, name);
    subject
}

fn set_validity(params: &mut CertificateParams, unix_time: Duration, validity: Duration) {
    let issued_at = date_time_ymd(1970, 1, 1) + unix_time;
    params.not_before = issued_at - BACKDATE;
    params.not_after = issued_at + validity;
}

/// The file with the revocation list of the CA that has `public_key`. Each CA has its own, so that
/// copying one CA's list to a node cannot replace that of another.
fn revocation_list_file(public_key: &[u8]) -> String {
    format!("crl-{}.pem", short_id(public_key))
}

/// Returns 12 hex digits that tell the files of different keys or certificates apart.
fn short_id(contents: &[u8]) -> String {
    let hash = digest(&SHA256, contents);
    hex::encode(&hash.as_ref()[..6])
}

fn unix_now() -> Result<Duration, CertError> {
    check_clock(Duration::from_secs(UnixTime::now().as_secs()))
}

fn check_clock(unix_time: Duration) -> Result<Duration, CertError> {
    if unix_time < MIN_PLAUSIBLE_TIME {
        return Err(CertError::ClockNotSet);
    }
    Ok(unix_time)
}

/// A file to be saved.
struct PemFile<'a> {
    name: &'a str,
    pem: &'a str,
    readers: Readers,
}

impl<'a> PemFile<'a> {
    fn public(name: &'a str, pem: &'a str) -> Self {
        let readers = Readers::Everybody;
        Self { name, pem, readers }
    }

    fn secret(name: &'a str, pem: &'a str) -> Self {
        let readers = Readers::Owner;
        Self { name, pem, readers }
    }

    /// Writes the file under a temporary name.
    fn stage(&self, path: &Path) -> io::Result<AtomicFile> {
        let file = AtomicFile::new(path, self.readers)?;
        file.as_file().write_all(self.pem.as_bytes())?;
        Ok(file)
    }
}

fn save_all(
    dir: &Path,
    files: &[PemFile<'_>],
    if_exists: IfExists,
) -> Result<Vec<PathBuf>, CertError> {
    let paths: Vec<_> = files.iter().map(|file| dir.join(file.name)).collect();
    if if_exists == IfExists::Refuse
        && let Some(path) = paths.iter().find(|path| path.exists())
    {
        return Err(new_cert_error::exists(path.clone()));
    }

    atomic_file::create_private_dir(dir)
        .map_err(|source| new_cert_error::write(dir.to_owned(), source))?;

    // All are written before any is replaced, so that a full disk or a missing permission cannot
    // leave a new key beside the old certificate.
    let mut staged = Vec::new();
    for (file, path) in files.iter().zip(&paths) {
        staged.push(file.stage(path).map_err(|error| save_error(path, error))?);
    }
    for (file, path) in staged.into_iter().zip(&paths) {
        file.commit(if_exists)
            .map_err(|error| save_error(path, error))?;
    }
    Ok(paths)
}

fn save_error(path: &Path, source: io::Error) -> CertError {
    let path = path.to_owned();
    match source.kind() {
        io::ErrorKind::AlreadyExists => new_cert_error::exists(path),
        _ => new_cert_error::write(path, source),
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use x509_parser::oid_registry as oid;
    use x509_parser::pem::parse_x509_pem;

    use super::*;

    #[test]
    fn no_certificate_is_issued_before_the_clock_is_set() {
        for (secs, is_set) in [(0, false), (1_767_225_599, false), (1_767_225_600, true)] {
            let result = check_clock(Duration::from_secs(secs));
            assert_eq!(result.is_ok(), is_set, "{secs}");
        }
        let message = check_clock(Duration::ZERO).unwrap_err().to_string();
        assert!(message.contains("check this machine's clock"), "{message}");
    }

    #[test]
    fn certificates_meet_the_requirements_of_common_tls_clients() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let ca = CertificateAuthority::create("test").unwrap();
        ca.save(dir, IfExists::Refuse).unwrap();
        let ca = CertificateAuthority::load(dir).unwrap();
        let issued = ca
            .issue(Role::Node, "n", &["limits.example".into()])
            .unwrap();
        issued.save(dir, IfExists::Refuse).unwrap();
        Credentials::load(dir, Role::Node).unwrap();

        for pem in [ca.cert_pem(), issued.cert_pem()] {
            let (_, pem) = parse_x509_pem(pem.as_bytes()).unwrap();
            let cert = pem.parse_x509().unwrap();
            let has = |oid| cert.get_extension_unique(&oid).unwrap().is_some();
            assert_eq!(
                cert.signature_algorithm.algorithm,
                oid::OID_SIG_ECDSA_WITH_SHA256
            );
            assert_eq!(cert.public_key().parsed().unwrap().key_size(), 256);
            assert!(has(oid::OID_X509_EXT_SUBJECT_KEY_IDENTIFIER));
            assert!(has(oid::OID_X509_EXT_KEY_USAGE));
            assert!(cert.basic_constraints().unwrap().unwrap().critical);
            if !cert.is_ca() {
                assert!(has(oid::OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER));
                assert!(has(oid::OID_X509_EXT_SUBJECT_ALT_NAME));
                assert!(
                    cert.extended_key_usage()
                        .unwrap()
                        .unwrap()
                        .value
                        .server_auth
                );
                let validity = cert.validity();
                let seconds = validity.not_after.timestamp() - validity.not_before.timestamp();
                assert!(seconds < 825 * 86_400, "{seconds}");
            }
        }
    }

    #[test]
    fn concurrent_saves_leave_a_matching_certificate_and_key() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let cas = [(); 8].map(|()| CertificateAuthority::create("test").unwrap());
        thread::scope(|scope| {
            for ca in &cas {
                scope.spawn(move || ca.save(dir, IfExists::Refuse));
            }
        });
        let read = |name| fs::read_to_string(dir.join(name)).unwrap();
        let cert = read(CA_CERT);
        let key = read(CA_KEY);
        let matches = |ca: &CertificateAuthority| {
            ca.cert_pem == cert && ca.issuer.key().serialize_pem() == key
        };
        assert!(cas.iter().any(matches));
    }

    #[test]
    fn a_file_created_after_the_check_is_replaced_only_on_request() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(CA_KEY);
        let already_exists = Err(io::ErrorKind::AlreadyExists);
        for (pem, if_exists, expected, content) in [
            ("first", IfExists::Refuse, Ok(()), "first"),
            ("second", IfExists::Refuse, already_exists, "first"),
            ("third", IfExists::Replace, Ok(()), "third"),
        ] {
            let result = atomic_file::write(&path, pem, Readers::Owner, if_exists);
            assert_eq!(result.map_err(|error| error.kind()), expected);
            assert_eq!(fs::read_to_string(&path).unwrap(), content);
            let file_count = fs::read_dir(dir.path()).unwrap().count();
            assert_eq!(file_count, 1, "a temporary file was left behind");
        }
    }
}
