//! Lists overrides and usage.

use std::sync::Arc;

use http::{Method, StatusCode};
use ratelimit_core::api::{self, Cursor, MIN_DISK_TIMEOUT, OverrideFilter, Page, UsageFilter};
use ratelimit_core::protocol::listing::{ListEntry, ListFilter, ListRequest};
use ratelimit_presentation::json::{KeyUsageBody, TaggedOverrideBody};

use super::{ApiRequest, ApiResult, RestApi};
use crate::auth::Permission;
use crate::http::bodies::{OverridesBody, UsagePageBody};
use crate::http::openapi::{OUTAGE, RestOperation as _};
use crate::http::problem::{ApiError, Problem};
use crate::http::request::{Param, QueryParams, bad_request};
use crate::http::response::json;
use crate::http::routes::Routes;

const OVERRIDE_PARAMS: &[Param] = &[Param::Cursor, Param::Policy, Param::Layer, Param::TimeoutMs];
const USAGE_PARAMS: &[Param] = &[
    Param::Cursor,
    Param::UsagePolicy,
    Param::MinShare,
    Param::Type,
    Param::TimeoutMs,
];

/// A listing stops reading the owners' pages once it has this many entries.
const TARGET_PAGE_SIZE: usize = 1000;

/// `GET /v1/overrides`.
async fn overrides(request: ApiRequest) -> ApiResult {
    let query = request.query(OVERRIDE_PARAMS)?;
    let policy = query.policy.as_deref();
    match policy {
        Some(policy) => request.caller.authorize(Permission::View(policy))?,
        None => request.caller.authorize(Permission::ViewAny)?,
    }

    let filter = OverrideFilter {
        policy: policy.map(str::to_owned),
        layer: query.layer,
    };
    let convert = |entry| match entry {
        ListEntry::Override(entry) => Some(TaggedOverrideBody::from(entry)),
        ListEntry::Usage(_) => None,
    };
    let mut page = join_pages(&request, &query, ListFilter::Overrides(filter), convert).await?;
    page.entries
        .retain(|entry| request.caller.covers(&entry.value.policy));
    let body = OverridesBody {
        overrides: page.entries,
        next_cursor: page.next.as_ref().map(Cursor::to_string),
    };
    Ok(json(StatusCode::OK, &body))
}

/// `GET /v1/usage`.
async fn usage(request: ApiRequest) -> ApiResult {
    let query = request.query(USAGE_PARAMS)?;
    let Some(policy) = query.policy.as_deref() else {
        return Err(bad_request(
            "missing `policy`; name one that has store_keys = true",
        ));
    };
    request.caller.authorize(Permission::View(policy))?;

    let filter = UsageFilter {
        policy: policy.to_owned(),
        min_share: query.min_share.unwrap_or(0.0),
        kind: query.kind,
    };
    let convert = |entry| Some(KeyUsageBody::new(policy, api::usage_entry(&filter, entry)?));
    let page = join_pages(&request, &query, ListFilter::Usage(filter.clone()), convert).await?;
    let body = UsagePageBody {
        keys: page.entries,
        next_cursor: page.next.as_ref().map(Cursor::to_string),
    };
    Ok(json(StatusCode::OK, &body))
}

/// Joins as many of the owners' pages as it can in half of the timeout. The other half is left for
/// the last of them to finish.
async fn join_pages<T>(
    request: &ApiRequest,
    query: &QueryParams<'_>,
    filter: ListFilter,
    convert: impl Fn(ListEntry) -> Option<T> + Copy,
) -> Result<Page<T>, ApiError> {
    let cursor = query.cursor.as_deref().map(parse_cursor).transpose()?;
    let dispatcher = &request.dispatcher;
    let default_timeout = request.api.default_timeout.max(MIN_DISK_TIMEOUT);
    let timeout = query.timeout.unwrap_or(default_timeout);
    let deadline = dispatcher.now().plus(timeout);
    let read = move |cursor| {
        let filter = filter.clone();
        let time_left = dispatcher.time_until(deadline);
        api::read_page(
            dispatcher,
            ListRequest { filter, cursor },
            time_left,
            convert,
        )
    };

    let mut joined = read(cursor).await?;
    while joined.next.is_some()
        && joined.entries.len() < TARGET_PAGE_SIZE
        && dispatcher.time_until(deadline) > timeout / 2
    {
        // After an error, the caller's next request starts here, and reports it if it persists.
        let Ok(page) = read(joined.next.clone()).await else {
            break;
        };
        joined.entries.extend(page.entries);
        joined.next = page.next;
    }
    Ok(joined)
}

fn parse_cursor(text: &str) -> Result<Cursor, ApiError> {
    text.parse().map_err(|_| {
        bad_request("invalid `cursor`; send the previous page's `next_cursor`, or none to start")
    })
}

/// Declares this module's operations.
pub(in crate::http) fn add_routes(routes: &mut Routes, api: &Arc<RestApi>) {
    const PAGING: &str = "To get the next page, pass the response's next_cursor as cursor. The \
        list ends when next_cursor is null. A page can be empty even if it is not the last.";

    routes
        .add(Method::GET, "/v1/overrides", overrides, api)
        .id("listOverrides")
        .summary("List the stored overrides, one page at a time")
        .description(PAGING)
        .required_token()
        .query(OVERRIDE_PARAMS)
        .json_response::<OverridesBody>(200, "One page")
        .problems(&[
            Problem::BadRequest,
            Problem::InvalidArgument,
            Problem::CommandRefused,
        ])
        .problems(OUTAGE);

    routes
        .add(Method::GET, "/v1/usage", usage, api)
        .id("listUsage")
        .summary("List the usage of a policy's keys, one page at a time")
        .description(PAGING)
        .required_token()
        .query(USAGE_PARAMS)
        .json_response::<UsagePageBody>(200, "One page")
        .problems(&[
            Problem::BadRequest,
            Problem::InvalidArgument,
            Problem::CommandRefused,
            Problem::UnknownPolicy,
        ])
        .problems(OUTAGE);
}
