//! Writes a CA's certificate revocation list (RFC 5280, section 5).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ratelimit_core::api::{CertError, new_cert_error};
use ratelimit_core::text;
use rcgen::{
    CertificateParams, CertificateRevocationListParams, DistinguishedName, DnType, DnValue, Issuer,
    KeyIdMethod, KeyPair, RevokedCertParams,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::asn1_rs::Tag;
use x509_parser::prelude::{ASN1Time, ParsedExtension, X509Certificate};
use x509_parser::{parse_x509_certificate, parse_x509_crl};

use crate::error::{generate_error, unusable};
use crate::files::{CA_CERT, revocation_lists};
use crate::tls::RevocationList;

/// Returns a list of `cert_files`, and of all that the given CA has revoked in any list in `dir`.
pub(crate) fn extend_list(
    dir: &Path,
    cert_files: &[PathBuf],
    ca_cert: &[u8],
    ca_key: &KeyPair,
    validity: Duration,
) -> Result<String, CertError> {
    let (_, ca) =
        parse_x509_certificate(ca_cert).map_err(|error| unusable(CA_CERT, "certificate", error))?;
    let now = ASN1Time::now().to_datetime();
    let mut revoked = BTreeMap::new();
    for file in cert_files {
        revoked.insert(serial_of(file, &ca)?, now);
    }

    for path in revocation_lists(dir)? {
        for list in RevocationList::read_all(&path)? {
            if let Ok((_, own)) = parse_x509_crl(&list.der)
                && own.verify_signature(ca.public_key()).is_ok()
            {
                for entry in own.iter_revoked_certificates() {
                    let time = entry.revocation_date.to_datetime();
                    revoked.insert(entry.raw_serial().to_vec(), time);
                }
            }
        }
    }

    let entries = revoked.iter().map(|(serial, time)| RevokedCertParams {
        serial_number: serial.clone().into(),
        revocation_time: *time,
        reason_code: None,
        invalidity_date: None,
    });
    let params = CertificateRevocationListParams {
        this_update: now,
        next_update: now + validity,
        // No entry is ever removed, so this grows with every change.
        crl_number: (revoked.len() as u64).into(),
        issuing_distribution_point: None,
        revoked_certs: entries.collect(),
        key_identifier_method: key_identifier_of(&ca),
    };

    // The CAs of Helm and cert-manager lack the key usage `cRLSign`. rustls does not ask that of a
    // root, but rcgen would refuse to sign, so it is told only the CA's name.
    let mut signer = CertificateParams::default();
    signer.distinguished_name = name_of(&ca)
        .ok_or_else(|| unusable(CA_CERT, "certificate", "its name is not supported"))?;
    let list = params.signed_by(&Issuer::new(signer, ca_key));
    list.and_then(|list| list.pem()).map_err(generate_error)
}

/// Returns the serial number of the certificate in `file`, which `ca` must have issued.
fn serial_of(file: &Path, ca: &X509Certificate<'_>) -> Result<Vec<u8>, CertError> {
    let path = file.to_owned();
    let pem = match text::read(file) {
        Ok(pem) => pem,
        Err(source) => return Err(new_cert_error::read(path, source)),
    };
    if let Ok(der) = CertificateDer::from_pem_slice(&pem)
        && let Ok((_, cert)) = parse_x509_certificate(&der)
        && !cert.is_ca()
        && cert.verify_signature(Some(ca.public_key())).is_ok()
    {
        return Ok(cert.raw_serial().to_vec());
    }
    Err(new_cert_error::not_issued_by_authority(path))
}

fn key_identifier_of(ca: &X509Certificate<'_>) -> KeyIdMethod {
    for extension in ca.extensions() {
        if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
            return KeyIdMethod::PreSpecified(id.0.to_vec());
        }
    }
    KeyIdMethod::Sha256
}

/// Copies the CA's name with its types of strings, because rustls compares names byte by byte.
fn name_of(ca: &X509Certificate<'_>) -> Option<DistinguishedName> {
    let mut name = DistinguishedName::new();
    for attribute in ca.subject().iter_attributes() {
        let oid: Vec<u64> = attribute.attr_type().iter()?.collect();
        let text = attribute.as_str().ok()?;
        let value = match attribute.attr_value().tag() {
            Tag::PrintableString => DnValue::PrintableString(text.try_into().ok()?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into().ok()?),
            Tag::Utf8String => text.into(),
            _ => return None,
        };
        name.push(DnType::from_oid(&oid), value);
    }
    // rcgen cannot repeat an attribute, or group several.
    (name.iter().count() == ca.subject().iter().count()).then_some(name)
}
