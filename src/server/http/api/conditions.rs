//! Conditional requests (RFC 9110, section 13).

use axum::body::Body;
use axum::response::Response;
use http::header::{CONTENT_TYPE, ETAG, HeaderName, IF_MATCH, IF_NONE_MATCH};
use http::{HeaderMap, StatusCode};
use ratelimit_core::policy::Precondition;

use crate::http::problem::{ApiError, Problem};
use crate::http::request::bad_request;

/// The value of `If-Match` or `If-None-Match`.
#[derive(Debug)]
pub(super) enum EntityTags<'a> {
    /// `*`.
    Any,
    /// The tags without their quotes.
    List(Vec<&'a str>),
}

impl<'a> EntityTags<'a> {
    /// Returns `None` if the request lacks the header.
    ///
    /// `If-None-Match` compares tags weakly, so `W/"1"` is the same as `"1"` there. In `If-Match`, a
    /// weak tag matches nothing, and is left out.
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
        let tags = tags.into_iter().filter_map(|tag| opaque_tag(tag, name));
        Some(Self::List(tags.collect()))
    }

    fn contains(&self, tag: Option<&str>) -> bool {
        match self {
            Self::Any => true,
            Self::List(tags) => tag.is_some_and(|tag| tags.contains(&tag)),
        }
    }
}

/// Returns the part of an entity tag that the header `name` compares.
fn opaque_tag<'a>(tag: &'a str, name: &HeaderName) -> Option<&'a str> {
    let quoted = match tag.strip_prefix("W/") {
        Some(quoted) if name == IF_NONE_MATCH => quoted,
        _ => tag,
    };
    quoted.strip_prefix('"')?.strip_suffix('"')
}

/// Applies the conditions of a `GET` to the `response` that it would get without them. If `If-Match`
/// does not hold, the error is `changed`.
///
/// Checks must not use this, because a proxy passes on the conditions of its own client.
pub(super) fn apply_conditions(
    headers: &HeaderMap,
    mut response: Response,
    changed: Problem,
) -> Result<Response, ApiError> {
    let current = response.headers().get(ETAG);
    let current = current.and_then(|tag| tag.to_str().ok());
    let names_current = |name: HeaderName| {
        let tags = EntityTags::read(headers, &name)?;
        Some(tags.contains(current.and_then(|tag| opaque_tag(tag, &name))))
    };
    if names_current(IF_MATCH) == Some(false) {
        return Err(changed.with_detail("If-Match does not have the current ETag"));
    }
    if names_current(IF_NONE_MATCH) == Some(true) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        *response.body_mut() = Body::empty();
        response.headers_mut().remove(CONTENT_TYPE);
    }
    Ok(response)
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
