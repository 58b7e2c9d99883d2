//! The subject of a certificate: its role (the organizational unit) and its name (the common name).

use ratelimit_core::types::{MAX_NAME_BYTES, Role};
use x509_parser::prelude::{FromDer, X509Certificate};

/// The role in a certificate, or `None` unless it has exactly one.
pub(crate) fn role_of(der: &[u8]) -> Option<Role> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let mut units = certificate.subject().iter_organizational_unit();
    let unit = units.next()?.as_str().ok()?;
    if units.next().is_some() {
        return None;
    }
    Role::ALL.into_iter().find(|role| role.as_str() == unit)
}

/// The common name in a certificate, or `None` unless it has exactly one.
pub(super) fn common_name(der: &[u8]) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let mut names = certificate.subject().iter_common_name();
    let name = names.next()?.as_str().ok()?.to_owned();
    names.next().is_none().then_some(name)
}

pub(super) fn is_valid_name(name: &str) -> bool {
    name.len() <= MAX_NAME_BYTES && !name.chars().any(char::is_control)
}
