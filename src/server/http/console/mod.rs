//! The files of the web console, which are embedded in the binary.

use axum::Extension;
use axum::routing::get;
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};

use super::routes::Route;

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const JS: &str = "text/javascript; charset=utf-8";

/// The path, content type and content of each file.
#[rustfmt::skip]
const FILES: &[(&str, &str, &str)] = &[
    ("/", HTML, include_str!("index.html")),
    ("/console.css", CSS, include_str!("console.css")),
    ("/console.js", JS, include_str!("console.js")),
    ("/console/actions.js", JS, include_str!("actions.js")),
    ("/console/api.js", JS, include_str!("api.js")),
    ("/console/chart.js", JS, include_str!("chart.js")),
    ("/console/denials.js", JS, include_str!("denials.js")),
    ("/console/denied-keys.js", JS, include_str!("denied-keys.js")),
    ("/console/dialog.js", JS, include_str!("dialog.js")),
    ("/console/dom.js", JS, include_str!("dom.js")),
    ("/console/explanation.js", JS, include_str!("explanation.js")),
    ("/console/file-advice.js", JS, include_str!("file-advice.js")),
    ("/console/format.js", JS, include_str!("format.js")),
    ("/console/key-names.js", JS, include_str!("key-names.js")),
    ("/console/key-search.js", JS, include_str!("key-search.js")),
    ("/console/key-settings.js", JS, include_str!("key-settings.js")),
    ("/console/layers.js", JS, include_str!("layers.js")),
    ("/console/listing.js", JS, include_str!("listing.js")),
    ("/console/lookup.js", JS, include_str!("lookup.js")),
    ("/console/meter.js", JS, include_str!("meter.js")),
    ("/console/nodes.js", JS, include_str!("nodes.js")),
    ("/console/overrides.js", JS, include_str!("overrides.js")),
    ("/console/policy-file.js", JS, include_str!("policy-file.js")),
    ("/console/policy-history.js", JS, include_str!("policy-history.js")),
    ("/console/policy.js", JS, include_str!("policy.js")),
    ("/console/router.js", JS, include_str!("router.js")),
    ("/console/traffic.js", JS, include_str!("traffic.js")),
    ("/console/usage.js", JS, include_str!("usage.js")),
    ("/console/widgets.js", JS, include_str!("widgets.js")),
];

/// The console loads nothing from elsewhere, and no other site may frame it.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
                   connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A response extension that marks the files of the console.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConsoleFile;

pub(super) fn routes() -> impl Iterator<Item = (String, Route)> {
    FILES.iter().map(|&(path, content_type, content)| {
        let headers = [
            (CONTENT_TYPE, content_type),
            (CONTENT_SECURITY_POLICY, CSP),
            (X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (CACHE_CONTROL, "no-cache"),
        ];
        let handler =
            move || std::future::ready((headers.clone(), Extension(ConsoleFile), content));
        (path.to_owned(), Route::file(get(handler)))
    })
}
