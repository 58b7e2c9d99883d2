//! Derives the key of a proxy's check from its client's request, as `key_from` in the URL says.

use std::borrow::Cow;
use std::net::IpAddr;

use http::header::FORWARDED;
use http::{HeaderMap, HeaderName, StatusCode};
use ratelimit_core::policy::address::parse_address;
use ratelimit_core::types::{header_key, names_credential};

use super::problem::{ApiError, Problem};
use super::request::{HeaderLookup as _, bad_request};
use crate::frontend::long_key::{escape_invalid_utf8, shorten};

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

const MAX_HEADER_NAME_BYTES: usize = 64;

/// Starts a key of the form `header:NAME:VALUE`.
const QUALIFIED_PREFIX: &str = "header:";

/// The key of a check.
#[derive(Debug)]
pub(super) struct CheckKey<'a> {
    pub(super) text: Cow<'a, str>,
    /// Whether it comes from a header whose name means a credential.
    pub(super) is_credential: bool,
}

/// One source of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum KeyFrom {
    /// `header:NAME`: the value of this header, or its hash if it is too long for a key. Of an
    /// authorization, only the credential counts.
    Header(HeaderName),
    /// `address:NAME`: the IP address that a proxy has written into this header.
    AddressHeader(HeaderName),
    /// `client-address`: the IP address that the outermost trusted proxy has appended to
    /// `X-Forwarded-For`. Without trusted proxies, the address of the connection.
    ClientAddress,
    /// `forwarded`: like [`Self::ClientAddress`], but from `Forwarded` (RFC 7239).
    Forwarded,
}

impl KeyFrom {
    /// Parses a source such as `header:x-api-key`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        match text.split_once(':') {
            Some(("header", name)) => parse_header_name(name).map(Self::Header),
            Some(("address", name)) => parse_header_name(name).map(Self::AddressHeader),
            None if text == "client-address" => Some(Self::ClientAddress),
            None if text == "forwarded" => Some(Self::Forwarded),
            _ => None,
        }
    }

    fn header_name(&self) -> &str {
        match self {
            Self::Header(name) | Self::AddressHeader(name) => name.as_str(),
            Self::ClientAddress => "x-forwarded-for",
            Self::Forwarded => "forwarded",
        }
    }
}

fn parse_header_name(text: &str) -> Option<HeaderName> {
    let name = HeaderName::try_from(text.trim()).ok()?;
    (name.as_str().len() <= MAX_HEADER_NAME_BYTES).then_some(name)
}

/// Takes the key from the first source that a request has.
#[derive(Debug)]
pub(super) struct KeySource {
    sources: Vec<KeyFrom>,
    trusted_proxies: usize,
    deny_status: StatusCode,
}

impl KeySource {
    pub(super) const fn new(
        sources: Vec<KeyFrom>,
        trusted_proxies: usize,
        deny_status: StatusCode,
    ) -> Self {
        Self {
            sources,
            trusted_proxies,
            deny_status,
        }
    }

    /// An ambiguous credential is taken as it is if the check's policy `is_shadow`, which must deny
    /// nobody.
    ///
    /// # Errors
    /// Fails if the request has none of the sources, or if the first that it has is invalid.
    pub(super) fn extract<'a>(
        &self,
        headers: &'a HeaderMap,
        remote: IpAddr,
        is_shadow: impl Fn() -> bool,
    ) -> Result<CheckKey<'a>, ApiError> {
        for (index, source) in self.sources.iter().enumerate() {
            let address = match source {
                KeyFrom::Header(name) => {
                    let value = header_value(headers, name, &is_shadow);
                    let Some(value) = value.map_err(|error| self.blame_client(error))? else {
                        continue;
                    };
                    return Ok(CheckKey {
                        text: shorten(self.qualify(index, name, value)),
                        is_credential: names_credential(name.as_str()),
                    });
                }
                KeyFrom::AddressHeader(name) => last_entry(headers, name, 1, parse_address)?,
                KeyFrom::ClientAddress | KeyFrom::Forwarded if self.trusted_proxies == 0 => {
                    Some(remote)
                }
                KeyFrom::ClientAddress => last_entry(
                    headers,
                    &X_FORWARDED_FOR,
                    self.trusted_proxies,
                    parse_address,
                )?,
                KeyFrom::Forwarded => {
                    last_entry(headers, &FORWARDED, self.trusted_proxies, parse_forwarded)?
                }
            };
            if let Some(address) = address {
                return Ok(CheckKey {
                    text: address.to_canonical().to_string().into(),
                    is_credential: false,
                });
            }
        }
        Err(self.missing_key())
    }

    /// Returns the key for `value`, which came from the header `name`, the source at `index`.
    ///
    /// Suppose that the key is the API key, or else the address. An API key that looks like an
    /// address must not share that address's count, so it is prefixed with its header's name:
    /// `header:x-api-key:192.0.2.1`.
    ///
    /// In general, only the last source may produce a plain address, and only the first source may
    /// produce any other plain value. A single source needs no prefix.
    fn qualify<'a>(&self, index: usize, name: &HeaderName, value: Cow<'a, str>) -> Cow<'a, str> {
        let last = self.sources.len() - 1;
        let is_plain = if self.sources.len() == 1 {
            true
        } else if resembles_address(&value) {
            index == last
        } else {
            // A value must not be able to imitate the prefixed key of another source.
            index == 0 && !value.starts_with(QUALIFIED_PREFIX)
        };
        if is_plain {
            value
        } else {
            format!("{QUALIFIED_PREFIX}{name}:{value}").into()
        }
    }

    fn missing_key(&self) -> ApiError {
        let names: Vec<_> = self.sources.iter().map(KeyFrom::header_name).collect();
        let names = names.join(" or ");
        let error = Problem::KeyEmpty.with_detail(format!("missing key header {names}"));

        // A missing key header is the client's fault. A missing address header is the proxy's.
        match self.sources.last() {
            Some(KeyFrom::Header(_)) => self.blame_client(error),
            _ => error,
        }
    }

    /// A missing or invalid key header is the fault of the proxy's client. With a custom deny
    /// status, reject it with that status: nginx's `auth_request` treats any other as a failure of
    /// the node, and may let the request pass.
    fn blame_client(&self, error: ApiError) -> ApiError {
        if self.deny_status == StatusCode::TOO_MANY_REQUESTS {
            error
        } else {
            error.with_status(self.deny_status)
        }
    }
}

/// Returns the part of a header that is counted, or `None` if the header is absent or has nothing to
/// count. The header may occur only once, and under no other spelling.
fn header_value<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
    is_shadow: impl Fn() -> bool,
) -> Result<Option<Cow<'a, str>>, ApiError> {
    let mut values = headers.lines(name);
    let value = values.next().unwrap_or_default().trim_ascii();
    if values.next().is_some() {
        return Err(bad_request(format!("duplicate key header {name}")));
    }
    if let Some(alias) = headers.keys().find(|other| is_alias(other, name)) {
        let detail =
            format!("the header {alias} could be read as the key header {name}; send only {name}");
        return Err(bad_request(detail));
    }
    let text = escape_invalid_utf8(value);
    let counted = match &text {
        Cow::Borrowed(text) => header_key(name.as_str(), text).map(Cow::Borrowed),
        Cow::Owned(text) => header_key(name.as_str(), text).map(|key| key.to_owned().into()),
    };
    let key = match counted {
        Ok(key) => key,
        Err(_) if is_shadow() => text,
        Err(error) => return Err(bad_request(format!("invalid key header {name}: {error}"))),
    };
    Ok(Some(key).filter(|key| !key.is_empty()))
}

/// Whether two names differ only in their punctuation, as `x.api_key` and `x-api-key` do. PHP, WSGI
/// and CGI turn both into one variable, so the application could use a key that was not counted.
fn is_alias(one: &HeaderName, other: &HeaderName) -> bool {
    fn letters(name: &HeaderName) -> impl Iterator<Item = Option<u8>> {
        let bytes = name.as_str().bytes();
        bytes.map(|byte| byte.is_ascii_alphanumeric().then_some(byte))
    }
    one != other && letters(one).eq(letters(other))
}

/// Parses the `position`th entry from the end (counting from 1) of a comma-separated header, or
/// returns `None` if the header is absent.
///
/// Each proxy appends one entry. Those further left come from the client, so they are not even
/// parsed: an unbalanced quote there must not swallow what the proxies wrote.
fn last_entry(
    headers: &HeaderMap,
    name: &HeaderName,
    position: usize,
    parse: fn(&str) -> Option<IpAddr>,
) -> Result<Option<IpAddr>, ApiError> {
    if headers.first(name).is_none() {
        return Ok(None);
    }
    let address = headers
        .lines(name)
        .rev()
        .flat_map(|value| value.rsplit(|&byte| byte == b','))
        .nth(position - 1)
        .and_then(|entry| parse(std::str::from_utf8(entry).ok()?.trim()));
    address.map(Some).ok_or_else(|| {
        bad_request(format!(
            "entry {position} from the end of the header {name} is not an IP address; check \
             key_from and trusted_proxies"
        ))
    })
}

/// Returns the address in the only `for` parameter of a `Forwarded` element (RFC 7239, section 4).
fn parse_forwarded(element: &str) -> Option<IpAddr> {
    let mut nodes = element.split(';').filter_map(|pair| {
        let (name, value) = pair.trim().split_once('=')?;
        name.eq_ignore_ascii_case("for").then_some(value)
    });
    let node = nodes.next()?;
    if nodes.next().is_some() {
        return None;
    }
    let node = node.trim_matches('"');
    // The port may be obfuscated, as in `192.0.2.1:_hidden`.
    parse_address(node.split_once(":_").map_or(node, |(address, _)| address))
}

/// Whether `text` is an address or a network, such as the `2001:db8::/64` that addresses are
/// grouped into.
fn resembles_address(text: &str) -> bool {
    let address = text
        .split_once('/')
        .map_or(text, |(address, _prefix_length)| address);
    parse_address(address).is_some()
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, HeaderValue};

    use super::*;

    type Expected = Result<&'static str, Problem>;

    const PEER: &str = "10.0.0.1";

    fn header(name: &'static str) -> KeyFrom {
        KeyFrom::Header(HeaderName::from_static(name))
    }

    fn real_ip() -> KeyFrom {
        KeyFrom::AddressHeader(HeaderName::from_static("x-real-ip"))
    }

    fn extract(
        key_from: &[KeyFrom],
        trusted_proxies: usize,
        headers: &[(&'static str, impl AsRef<[u8]>)],
    ) -> Result<String, Problem> {
        let source = KeySource::new(key_from.to_vec(), trusted_proxies, StatusCode::FORBIDDEN);
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            let value = value.as_ref();
            let header_name = HeaderName::try_from(*name).unwrap();
            map.append(header_name, HeaderValue::from_bytes(value).unwrap());
        }
        let remote = PEER.parse().unwrap();
        let key = source.extract(&map, remote, || false);
        key.map(|key| key.text.into_owned())
            .map_err(|error| error.problem())
    }

    fn assert_addresses(
        source: &KeyFrom,
        name: &'static str,
        cases: &[(usize, &[&str], Expected)],
    ) {
        for &(trusted_proxies, values, expected) in cases {
            let headers: Vec<_> = values.iter().map(|value| (name, value)).collect();
            let key = extract(std::slice::from_ref(source), trusted_proxies, &headers);
            let expected = expected.map(String::from);
            assert_eq!(key, expected, "{trusted_proxies} {values:?}");
        }
    }

    #[test]
    fn a_source_is_a_keyword_or_names_a_header() {
        let too_long = format!("header:{}", "a".repeat(MAX_HEADER_NAME_BYTES + 1));
        for (text, expected) in [
            ("client-address", Some(KeyFrom::ClientAddress)),
            ("forwarded", Some(KeyFrom::Forwarded)),
            ("header:X-Api-Key", Some(header("x-api-key"))),
            ("header: x-api-key", Some(header("x-api-key"))),
            ("address:X-Real-IP", Some(real_ip())),
            ("header:", None),
            ("header:a b", None),
            (too_long.as_str(), None),
            ("x-api-key", None),
            ("request", None),
        ] {
            assert_eq!(KeyFrom::parse(text), expected, "{text}");
        }
    }

    #[test]
    fn client_address_comes_from_the_outermost_trusted_proxy() {
        #[rustfmt::skip]
        assert_addresses(&KeyFrom::ClientAddress, "X-Forwarded-For", &[
            (0, &["203.0.113.9"], Ok(PEER)),
            (1, &["203.0.113.9"], Ok("203.0.113.9")),
            (1, &["::ffff:192.0.2.1"], Ok("192.0.2.1")),
            (1, &["6.6.6.6, 203.0.113.9"], Ok("203.0.113.9")),
            (1, &["6.6.6.6", "203.0.113.9:4711"], Ok("203.0.113.9")),
            (2, &["6.6.6.6, 203.0.113.9", "10.0.0.2"], Ok("203.0.113.9")),
            (1, &["[2001:db8::1]:443"], Ok("2001:db8::1")),
            (1, &["[2001:db8::1]"], Ok("2001:db8::1")),
            (1, &["fe80::1%eth0"], Ok("fe80::1")),
            (1, &["[fe80::1%eth0]"], Ok("fe80::1")),
            (1, &["[fe80::1%eth0]:443"], Ok("fe80::1")),
            (1, &[], Err(Problem::KeyEmpty)),
            (2, &["203.0.113.9"], Err(Problem::BadRequest)),
            (1, &["6.6.6.6, unknown"], Err(Problem::BadRequest)),
        ]);
    }

    #[test]
    fn forwarded_is_read_from_the_outermost_trusted_proxy() {
        #[rustfmt::skip]
        assert_addresses(&KeyFrom::Forwarded, "Forwarded", &[
            (0, &["for=192.0.2.51"], Ok(PEER)),
            (1, &["for=192.0.2.51"], Ok("192.0.2.51")),
            (1, &["proto=https; For=\"[2001:db8:cafe::17]:4711\";by=10.0.0.2"], Ok("2001:db8:cafe::17")),
            (1, &["for=\"192.0.2.51:_hidden\""], Ok("192.0.2.51")),
            (1, &["for=6.6.6.6, for=192.0.2.51"], Ok("192.0.2.51")),
            (1, &["for=6.6.6.6;x=\", for=192.0.2.51"], Ok("192.0.2.51")),
            (2, &["for=6.6.6.6,for=192.0.2.51", "for=10.0.0.2"], Ok("192.0.2.51")),
            (1, &[], Err(Problem::KeyEmpty)),
            (1, &["host=\"a;for=6.6.6.6\";for=192.0.2.51"], Err(Problem::BadRequest)),
            (1, &["for=6.6.6.6, proto=https"], Err(Problem::BadRequest)),
            (1, &["for=unknown"], Err(Problem::BadRequest)),
            (2, &["for=192.0.2.51"], Err(Problem::BadRequest)),
        ]);
    }

    #[test]
    fn an_address_source_ignores_the_header_that_the_proxy_does_not_write() {
        let both = [
            ("forwarded", "for=192.0.2.1"),
            ("x-forwarded-for", "192.0.2.2"),
        ];
        assert_eq!(
            extract(&[KeyFrom::Forwarded], 1, &both).unwrap(),
            "192.0.2.1"
        );
        assert_eq!(
            extract(&[KeyFrom::ClientAddress], 1, &both).unwrap(),
            "192.0.2.2"
        );
    }

    #[test]
    fn key_header_must_be_present_unique_and_valid() {
        let cases: &[(&[&[u8]], Expected)] = &[
            (&[b"k-1"], Ok("k-1")),
            (&[b" \xc3\xbc "], Ok("ü")),
            (&[b"192.0.2.1"], Ok("192.0.2.1")),
            (&[], Err(Problem::KeyEmpty)),
            (&[b""], Err(Problem::KeyEmpty)),
            (&[b"a", b"b"], Err(Problem::BadRequest)),
            (&[b"a\xff"], Ok("a%FF")),
        ];
        for &(values, expected) in cases {
            let headers: Vec<_> = values.iter().map(|value| ("X-Api-Key", value)).collect();
            let key = extract(&[header("x-api-key")], 0, &headers);
            assert_eq!(key, expected.map(str::to_owned), "{values:?}");
        }
    }

    #[test]
    fn the_credential_is_taken_before_the_key_is_hashed_or_prefixed() {
        let sources = [header("authorization"), KeyFrom::ClientAddress];
        let key = |value: &[u8]| extract(&sources, 0, &[("Authorization", value)]);
        let padded = format!("bearer{}abc", " ".repeat(300));
        assert_eq!(key(padded.as_bytes()).unwrap(), "abc");
        let forged = key(b"Bearer 192.0.2.1").unwrap();
        assert_eq!(forged, "header:authorization:192.0.2.1");
        assert_eq!(key(b"Bearer abc\xa0"), Err(Problem::BadRequest));
    }

    #[test]
    fn the_first_source_that_is_present_gives_the_key() {
        let sources = [
            header("x-api-key"),
            header("x-user"),
            real_ip(),
            KeyFrom::ClientAddress,
        ];
        #[rustfmt::skip]
        let cases: &[(&[(&str, &str)], Expected)] = &[
            (&[("x-user", "ann"), ("x-api-key", "k-1")], Ok("k-1")),
            (&[("x-user", "ann"), ("x-api-key", "")], Ok("header:x-user:ann")),
            (&[("x-real-ip", "192.0.2.1:80")], Ok("192.0.2.1")),
            (&[], Ok(PEER)),
            (&[("x-api-key", "a"), ("x-api-key", "b")], Err(Problem::BadRequest)),
            (&[("x-real-ip", "ann")], Err(Problem::BadRequest)),
        ];
        for &(headers, expected) in cases {
            let key = extract(&sources, 0, headers);
            assert_eq!(key, expected.map(str::to_owned), "{headers:?}");
        }
    }

    #[test]
    fn one_source_cannot_produce_the_keys_of_another() {
        let sources = [header("x-api-key"), header("cf-connecting-ip")];
        let key = |name, value| extract(&sources, 0, &[(name, value)]).unwrap();
        assert_eq!(key("cf-connecting-ip", "192.0.2.1"), "192.0.2.1");
        assert_eq!(
            key("cf-connecting-ip", "k-1"),
            "header:cf-connecting-ip:k-1"
        );
        for forged in [
            "192.0.2.1",
            "::ffff:192.0.2.1",
            "[2001:db8::1]:1",
            "2001:db8::/64",
            "header:cf-connecting-ip:k-1",
        ] {
            assert_eq!(
                key("x-api-key", forged),
                format!("header:x-api-key:{forged}")
            );
        }
    }
}
