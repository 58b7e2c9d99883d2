//! Recognizes the headers that hold a credential, and finds it in an `Authorization` header (RFC
//! 9110, section 11.4).
//!
//! Applications accept many spellings of one credential, such as `Bearer abc` and `bearer   abc`.
//! If each were a key of its own, a client could get a new budget for every request.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};

/// Parsers split a credential at these characters, or strip them. Proxies also join repeated
/// headers with a comma.
const DELIMITERS: [char; 3] = [',', ';', '"'];

/// The non-ASCII blanks of Latin-1, which Python and JavaScript strip. A node has escaped them,
/// because they are not valid UTF-8.
const ESCAPED_BLANKS: [&str; 2] = ["%85", "%A0"];

/// The endings of the names that mean a credential. `key` alone is not among them, because of Envoy's
/// `generic_key` and headers such as `Idempotency-Key`.
const CREDENTIAL_NAMES: [&str; 28] = [
    "accesskey",
    "apikey",
    "appkey",
    "applicationkey",
    "auth",
    "authentication",
    "authkey",
    "authorization",
    "bearer",
    "clientkey",
    "consumerkey",
    "cookie",
    "credential",
    "credentials",
    "functionskey",
    "jwt",
    "licensekey",
    "passwd",
    "password",
    "privatekey",
    "secret",
    "secretkey",
    "session",
    "sessionid",
    "sessionkey",
    "subscriptionkey",
    "token",
    "userkey",
];

/// A client that has no credential yet sends one of these alone. Any other single word is a token.
const COMMON_SCHEMES: [&str; 9] = [
    "apikey", "api-key", "basic", "bearer", "digest", "dpop", "jwt", "oauth", "token",
];

/// Applications would disagree on which part of the value is the credential, so it has no key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the authorization is not a single credential; send a scheme and one token, as in \
     `Bearer TOKEN`"
)]
pub struct AmbiguousCredential;

/// Returns what to count for the header or descriptor entry `name`: the credential alone if `value`
/// is an authorization, and otherwise all of `value`.
///
/// A value is an authorization if `name` ends in `authorization`, as a proxy's copy of the header
/// should. Under any other name, it is one if its scheme is `Bearer`. Case is ignored in both.
///
/// The result is empty if the value [lacks its credential](lacks_credential).
///
/// # Errors
/// [`AmbiguousCredential`] if an authorization is anything but one token after an optional scheme.
/// For example, one application takes `a` from `Bearer a b`, and another takes `b`.
pub fn header_key<'v>(name: &str, value: &'v str) -> Result<&'v str, AmbiguousCredential> {
    if lacks_credential(name, value) {
        return Ok("");
    }
    match Authorization::parse(name, value) {
        None => Ok(value),
        Some(authorization) if authorization.is_ambiguous() => Err(AmbiguousCredential),
        Some(authorization) => Ok(authorization.credential),
    }
}

/// Whether the header or descriptor entry `name` holds a credential, as `X-Api-Key` and `api_token`
/// do. Only its ending matters, without case and punctuation.
pub fn names_credential(name: &str) -> bool {
    CREDENTIAL_NAMES.iter().any(|ending| {
        let mut letters = name.bytes().rev().filter(u8::is_ascii_alphanumeric);
        let is_next = |wanted| letters.next().map(|it| it.to_ascii_lowercase()) == Some(wanted);
        ending.bytes().rev().all(is_next)
    })
}

/// Whether `name` ends in `authorization`, but `value` is empty or only a scheme, such as `Bearer`.
/// That stands for no header at all, or all anonymous clients would share one key.
pub fn lacks_credential(name: &str, value: &str) -> bool {
    let value = value.trim();
    let is_value = |scheme: &&str| value.eq_ignore_ascii_case(scheme);
    names_authorization(name) && (value.is_empty() || COMMON_SCHEMES.iter().any(is_value))
}

/// Whether the header or descriptor entry `name` is `Authorization`, or a proxy's copy of it.
fn names_authorization(name: &str) -> bool {
    ends_with_ignore_case(name, "authorization")
}

/// Returns an authorization in the spelling `Scheme credential`, and any other value as it is.
pub(crate) fn standard_spelling<'v>(name: &str, value: &'v str) -> Cow<'v, str> {
    let Some(Authorization {
        scheme: Some(scheme),
        credential,
    }) = Authorization::parse(name, value)
    else {
        return value.into();
    };
    let mut spelling = format!("{} {credential}", scheme.to_ascii_lowercase());
    if let Some(initial) = spelling.get_mut(..1) {
        initial.make_ascii_uppercase();
    }
    spelling.into()
}

struct Authorization<'v> {
    /// Some APIs expect a bare token.
    scheme: Option<&'v str>,
    credential: &'v str,
}

impl<'v> Authorization<'v> {
    /// Returns `None` if `value` is not an authorization.
    fn parse(name: &str, value: &'v str) -> Option<Self> {
        let value = value.trim();
        let (scheme, credential) = match value.split_once(char::is_whitespace) {
            Some((scheme, rest)) => (Some(scheme), rest.trim_start()),
            None => (None, value),
        };
        let parsed = Self { scheme, credential };
        (names_authorization(name) || parsed.has_scheme("bearer")).then_some(parsed)
    }

    fn has_scheme(&self, name: &str) -> bool {
        self.scheme
            .is_some_and(|scheme| scheme.eq_ignore_ascii_case(name))
    }

    fn is_ambiguous(&self) -> bool {
        // Most decoders skip stray characters, padding and unused bits. This one accepts only one
        // spelling of each user and password.
        if self.has_scheme("basic") {
            return STANDARD.decode(self.credential).is_err();
        }
        let is_misspelt_jwt = is_jwt(self.credential) && !has_regular_base64(self.credential);
        is_misspelt_jwt || !self.scheme.is_none_or(is_scheme) || !is_one_token(self.credential)
    }
}

/// A JSON Web Token has at least three parts, of which the first encodes `{"` and more (RFC 7519).
fn is_jwt(credential: &str) -> bool {
    credential.starts_with("eyJ") && credential.split('.').count() >= 3
}

/// Whether each part of a JWT has the only spelling that RFC 7515 allows. Many libraries also accept
/// a signature with padding, or with other unused bits.
fn has_regular_base64(jwt: &str) -> bool {
    jwt.split('.')
        .all(|part| URL_SAFE_NO_PAD.decode(part).is_ok())
}

/// An application that only deletes `Bearer ` from the value reads `aBearer bc` as the token `abc`.
fn is_scheme(text: &str) -> bool {
    const BEARER: &str = "bearer";
    let has_text_before_bearer = text.len() > BEARER.len() && ends_with_ignore_case(text, BEARER);
    is_one_token(text) && !has_text_before_bearer
}

fn ends_with_ignore_case(text: &str, suffix: &str) -> bool {
    let start = text.len().saturating_sub(suffix.len());
    text.get(start..)
        .is_some_and(|end| end.eq_ignore_ascii_case(suffix))
}

/// More lenient than the RFC's `token68`, because real tokens contain `|`, `:` and `%`.
fn is_one_token(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_graphic() && !DELIMITERS.contains(&c);
    let has_blank = ESCAPED_BLANKS.iter().any(|blank| text.contains(blank));
    text.chars().all(is_allowed) && !has_blank
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_of_an_authorization_is_its_credential() {
        for (name, value, key) in [
            ("authorization", "Bearer aB", "aB"),
            ("Authorization", " bEARER \t aB ", "aB"),
            ("authorization", "Token\u{a0}aB", "aB"),
            ("authorization", "aB", "aB"),
            ("authorization", "Bearer 1|a:b%2F==", "1|a:b%2F=="),
            ("x-client-authorization", "basic  YTpiYw==", "YTpiYw=="),
            ("api_key", "bearer  aB", "aB"),
            ("authorization", "Bearer eyJ9.e30.YQ", "eyJ9.e30.YQ"),
        ] {
            assert_eq!(header_key(name, value), Ok(key), "{value}");
        }
    }

    #[test]
    fn a_name_means_a_credential_by_its_ending() {
        for name in [
            "Authorization",
            "x-client-authorization",
            "X-API-Key",
            "apiKey",
            "api_token",
            "cookie",
            "x-auth",
            "Ocp-Apim-Subscription-Key",
            "session_id",
            "client_secret",
        ] {
            assert!(names_credential(name), "{name}");
        }
        for name in [
            "",
            "key",
            "generic_key",
            "idempotency-key",
            "remote_address",
            "x-user",
            "author",
            "token_type",
            "tokens",
            "plän",
        ] {
            assert!(!names_credential(name), "{name}");
        }
    }

    #[test]
    fn a_scheme_alone_is_no_key() {
        for name in ["Authorization", "x-client-authorization"] {
            for value in ["Bearer", "bearer  ", "Basic", "Token", " "] {
                assert_eq!(header_key(name, value), Ok(""), "{name}: {value}");
            }
        }
    }

    #[test]
    fn other_values_are_kept() {
        for value in ["Basic plan", "Bearer", "Bearers of news", " a, b ", ""] {
            assert_eq!(header_key("plän", value), Ok(value));
            assert_eq!(standard_spelling("plän", value), value);
        }
    }

    #[test]
    fn an_ambiguous_authorization_has_no_key() {
        for value in [
            "Bearer a b",
            "Bearer a,b",
            "a, b",
            "Bearer a%A0",
            "Token token=\"a\"",
            "Token token=a;b=c",
            // Lenient decoders read all of these as `a:bc`.
            "Basic YTpiYw",
            "Basic YTpiYx==",
            "Basic YT!piYw==",
            // They read these as `eyJ9.e30.YQ`.
            "Bearer eyJ9.e30.YQ==",
            "Bearer eyJ9.e30.YR",
            "aBearer bc",
        ] {
            let key = header_key("authorization", value);
            assert_eq!(key, Err(AmbiguousCredential), "{value}");
        }
    }
}
