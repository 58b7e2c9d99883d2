//! Conditional requests (RFC 9110, section 13).

use http::HeaderMap;
use http::header::{HeaderName, IF_MATCH, IF_NONE_MATCH};
use ratelimit_core::policy::Precondition;

use crate::http::problem::ApiError;
use crate::http::request::bad_request;

/// The value of `If-Match` or `If-None-Match`.
#[derive(Debug)]
pub(super) enum EntityTags<'a> {
    /// `*`.
    Any,
    /// The strong tags, without their quotes. Weak tags match nothing, and are left out.
    List(Vec<&'a str>),
}

impl<'a> EntityTags<'a> {
    /// Returns `None` if the request lacks the header.
    pub(super) fn read(headers: &'a HeaderMap, name: &HeaderName) -> Option<Self> {
        headers.get(name)?;
        let values = headers.get_all(name).into_iter();
        let tags: Vec<&str> = values
            .filter_map(|value| value.to_str().ok())
            .flat_map(|value| value.split(','))
            .map(str::trim)
            .collect();
        if tags.contains(&"*") {
            return Some(Self::Any);
        }
        let unquote = |tag: &'a str| tag.strip_prefix('"')?.strip_suffix('"');
        Some(Self::List(tags.into_iter().filter_map(unquote).collect()))
    }
}

/// Reads what a request expects of the layer that it changes, if anything.
pub(super) fn precondition(headers: &HeaderMap) -> Result<Option<Precondition>, ApiError> {
    let if_match = EntityTags::read(headers, &IF_MATCH);
    let if_none_match = EntityTags::read(headers, &IF_NONE_MATCH);
    Ok(Some(match (if_match, if_none_match) {
        (None, None) => return Ok(None),
        (None, Some(EntityTags::Any)) => Precondition::Empty,
        (Some(EntityTags::Any), None) => Precondition::NotEmpty,
        (Some(EntityTags::List(tags)), None) if tags.len() <= Precondition::MAX_TAGS => {
            let parse = |tag| u64::from_str_radix(tag, 16).ok();
            Precondition::TagIn(tags.into_iter().filter_map(parse).collect())
        }
        _ => {
            return Err(bad_request(
                "send either If-Match with the override's ETag, or `If-None-Match: *` if the \
                 layer must be empty",
            ));
        }
    }))
}
