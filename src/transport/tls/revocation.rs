//! Certificate revocation lists (RFC 5280, section 5), and the end of connections whose certificate
//! is revoked or expires.
//!
//! A list can reject only the certificates that it names. That is why the verifiers of handshakes
//! are not given the lists: rustls picks a list by its issuer's name, and fails if the signature
//! does not match. While a CA is being replaced by one of the same name, the list of either would
//! lock out all certificates of the other.

use std::collections::BTreeSet;
use std::future;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quinn::Connection;
use ratelimit_core::api::{CertError, new_cert_error};
use ratelimit_core::runtime::simulation;
use ratelimit_core::text;
use ratelimit_core::types::Role;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{CertRevocationListError, RootCertStore};
use tokio::sync::watch;
use tokio::task::JoinSet;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

use super::crypto::provider;
use super::expiry::validity_of;
use super::remote::remote_chain;
use crate::CloseCode;
use crate::files::revocation_lists;
use crate::subject::{common_name, role_of};

/// Timers do not follow the wall clock when it is set, so it is read at least this often.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The revocation list of one CA.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RevocationList {
    pub(crate) der: CertificateRevocationListDer<'static>,
    issuer: Vec<u8>,
    /// Spares all other certificates the signature checks, which a reload would otherwise repeat
    /// for every open connection at once.
    serials: BTreeSet<Vec<u8>>,
}

impl RevocationList {
    /// Reads all lists in a file, which may be missing or empty.
    pub(crate) fn read_all(path: &Path) -> Result<Vec<Self>, CertError> {
        let text = match text::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            Err(source) => {
                let path = path.to_owned();
                return Err(new_cert_error::read(path, source));
            }
        };
        text.trim()
            .split_inclusive("-----END X509 CRL-----")
            .map(|pem| Self::parse(pem).map_err(|error| invalid_list(path, &error)))
            .collect()
    }

    fn parse(pem: &str) -> Result<Self, Box<dyn std::error::Error>> {
        let pem = format!("{}\n", pem.trim());
        let der = CertificateRevocationListDer::from_pem_slice(pem.as_bytes())?;
        let (_, list) = parse_x509_crl(&der)?;
        let serials = list
            .iter_revoked_certificates()
            .map(|entry| entry.raw_serial().to_vec())
            .collect();
        let issuer = list.issuer().as_raw().to_vec();
        Ok(Self {
            der,
            issuer,
            serials,
        })
    }

    /// The verifier ignores the list's `nextUpdate`, so a stale list goes on working.
    fn verifier(
        &self,
        roots: &Arc<RootCertStore>,
    ) -> Result<Arc<dyn ClientCertVerifier>, VerifierBuilderError> {
        WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), provider())
            .with_crls([self.der.clone()])
            .only_check_end_entity_revocation()
            .build()
    }

    /// Returns the serial number of the first certificate in `chain`, if this list revokes it.
    fn find(&self, chain: &[CertificateDer<'_>], roots: &Arc<RootCertStore>) -> Option<Vec<u8>> {
        let (leaf, intermediates) = chain.split_first()?;
        let (_, cert) = parse_x509_certificate(leaf).ok()?;
        let serial = self.serials.get(cert.raw_serial())?;
        if cert.issuer().as_raw() != self.issuer {
            return None;
        }

        // A node's connections outlast its certificate, whose expiry must not hide the revocation.
        let time = UnixTime::now().min(expiry_of(leaf)?);
        let verifier = self.verifier(roots).ok()?;
        let error = verifier
            .verify_client_cert(leaf, intermediates, time)
            .err()?;

        // The error need not be `Revoked`: a peer can provoke another with a bogus intermediate.
        let is_of_another_ca = error == CertRevocationListError::BadSignature.into();
        (!is_of_another_ca).then(|| serial.clone())
    }
}

fn warn_of_dropped_entries(old: &[RevocationList], new: &[RevocationList]) {
    let certificates = old
        .iter()
        .flat_map(|list| &list.serials)
        .filter(|serial| !new.iter().any(|list| list.serials.contains(*serial)))
        .count();
    if certificates > 0 {
        tracing::warn!(
            certificates,
            "certificates are no longer revoked; unless you intended that, restore their list and reload"
        );
    }
}

fn invalid_list(path: &Path, reason: &dyn ToString) -> CertError {
    new_cert_error::invalid_revocation_list(path.to_owned(), reason.to_string())
}

/// What to do with a file that is invalid, or that names the certificate of whoever loads it. All
/// nodes may share that certificate, and would then reject each other.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfFaulty {
    /// Keep the previous lists.
    Refuse,
    /// Apply the other files and entries. This is for a start, which has no previous lists.
    Skip,
}

/// The revocation lists that are in effect. Clones share them.
#[derive(Debug, Clone)]
pub struct Revocations {
    lists: watch::Sender<Vec<RevocationList>>,
    roots: Arc<RootCertStore>,
}

impl Default for Revocations {
    fn default() -> Self {
        Self {
            lists: watch::Sender::default(),
            roots: Arc::new(RootCertStore::empty()),
        }
    }
}

impl Revocations {
    /// The same lists, applied to the certificates of the CAs in `roots`.
    pub(super) fn for_roots(&self, roots: Arc<RootCertStore>) -> Self {
        let lists = self.lists.clone();
        Self { lists, roots }
    }

    /// Replaces the lists with those in `dir`, and returns whether they changed. It is an error if
    /// one of them is invalid or names `own_chain`, whatever `if_faulty` does about that.
    pub(super) fn load(
        &self,
        dir: &Path,
        own_chain: &[CertificateDer<'_>],
        if_faulty: IfFaulty,
    ) -> Result<bool, CertError> {
        let mut lists = Vec::new();
        let mut outcome = Ok(());
        for path in revocation_lists(dir)? {
            let read = self.read_into(&mut lists, &path, own_chain);
            outcome = outcome.and(read);
        }

        if let Err(error) = outcome {
            if if_faulty == IfFaulty::Skip {
                self.lists.send_replace(lists);
            }
            return Err(error);
        }
        Ok(self.lists.send_if_modified(|current| {
            warn_of_dropped_entries(current, &lists);
            let changed = *current != lists;
            *current = lists;
            changed
        }))
    }

    /// Appends the lists in `path`. An entry for `own_chain` is left out, and is an error.
    fn read_into(
        &self,
        lists: &mut Vec<RevocationList>,
        path: &Path,
        own_chain: &[CertificateDer<'_>],
    ) -> Result<(), CertError> {
        let mut outcome = Ok(());
        for mut list in RevocationList::read_all(path)? {
            list.verifier(&self.roots)
                .map_err(|error| invalid_list(path, &error))?;
            if let Some(serial) = list.find(own_chain, &self.roots) {
                list.serials.remove(&serial);
                let path = path.to_owned();
                outcome = Err(new_cert_error::own_certificate_revoked(path));
            }
            lists.push(list);
        }
        outcome
    }

    /// The issuer's name and the serial number of each revoked certificate, joined.
    pub fn entries(&self) -> BTreeSet<Vec<u8>> {
        let mut entries = BTreeSet::new();
        for list in self.lists.borrow().iter() {
            for serial in &list.serials {
                entries.insert([list.issuer.as_slice(), serial].concat());
            }
        }
        entries
    }

    pub(super) fn contains(&self, chain: &[CertificateDer<'_>]) -> bool {
        let lists = self.lists.borrow();
        lists
            .iter()
            .any(|list| list.find(chain, &self.roots).is_some())
    }

    /// Starts to [watch](Self::watch) a connection that was just accepted. If its certificate is
    /// revoked already, closes it and returns `None`.
    pub fn admit(&self, connection: &Connection) -> Option<CertificateWatch> {
        if self.contains(&remote_chain(connection)) {
            let code = CloseCode::CertificateRevoked;
            connection.close(code.number(), code.as_str().as_bytes());
            return None;
        }
        Some(self.watch(connection))
    }

    /// Resolves once a connection that was authenticated with `chain` must be closed, which is on
    /// the first poll if that is revoked already. Cancel safe.
    pub async fn wait_until_invalid(&self, chain: &[CertificateDer<'_>]) -> CloseCode {
        let Some(leaf) = chain.first() else {
            return future::pending().await;
        };
        // The certificates of all nodes tend to expire together, which must not split the cluster.
        let expiry = expiry_of(leaf).filter(|_| role_of(leaf) != Some(Role::Node));
        let mut reloads = self.lists.subscribe();
        while !self.contains(chain) {
            tokio::select! {
                _ = reloads.changed() => {}
                () = wait_until_past(expiry) => return CloseCode::CertificateExpired,
            }
        }
        CloseCode::CertificateRevoked
    }

    /// Closes `connection` once the certificate of its other end is [no longer
    /// valid](Self::wait_until_invalid). Must be called within a tokio runtime.
    pub fn watch(&self, connection: &Connection) -> CertificateWatch {
        // The simulator has no list, and its runs must not depend on the real date.
        if simulation::is_active() {
            return CertificateWatch::default();
        }
        let revocations = self.clone();
        let connection = connection.clone();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let chain = remote_chain(&connection);
            let code = tokio::select! {
                code = revocations.wait_until_invalid(&chain) => code,
                _ = connection.closed() => return,
            };
            connection.close(code.number(), code.as_str().as_bytes());
            let address = connection.remote_address();
            let certificate = chain.first().and_then(|leaf| common_name(leaf));
            tracing::warn!(%address, certificate, "connection closed: {code}");
        });
        let task = Some(Arc::new(task));
        CertificateWatch { _task: task }
    }
}

/// Keeps a connection [watched](Revocations::watch), and open, until the last clone is dropped.
#[derive(Debug, Clone, Default)]
#[must_use = "dropping it ends the watch"]
pub struct CertificateWatch {
    _task: Option<Arc<JoinSet<()>>>,
}

/// The last second in which a certificate is valid.
fn expiry_of(der: &[u8]) -> Option<UnixTime> {
    let seconds = u64::try_from(validity_of(der)?.not_after.timestamp()).ok()?;
    Some(UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
}

async fn wait_until_past(time: Option<UnixTime>) {
    let Some(time) = time else {
        return future::pending().await;
    };
    while let Some(seconds) = time.as_secs().checked_sub(UnixTime::now().as_secs()) {
        let remaining = Duration::from_secs(seconds.max(1));
        tokio::time::sleep(remaining.min(CLOCK_CHECK_INTERVAL)).await;
    }
}
