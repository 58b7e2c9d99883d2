//! The document of `/openapi.json`. A test holds it against what is really answered.

use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use http::header::CONTENT_TYPE;
use serde_json::{Value, json};

use super::answer::ResponseRenderer;
use super::origin::KeyExtractor;
use super::problem::{ApiError, PROBLEM_JSON, Problem};
use super::routes::At;
use crate::server::Backend;

/// The part that does not depend on settings or tables.
const TEMPLATE: &str = include_str!("openapi.json");

/// `GET /openapi.json`.
pub(super) async fn document<S: Backend>(State(edge): At<S>) -> Result<Response, ApiError> {
    let document = edge.rules.document.get_or_init(|| {
        let document = build(edge.rules.telling, &edge.rules.origin)?;
        Some(document.to_string().into())
    });
    let document = document.clone();
    let document = document.ok_or_else(|| Problem::Internal.because("the document is broken"))?;
    Ok(([(CONTENT_TYPE, "application/json")], document).into_response())
}

/// The template with the problems, the version, the status that denials have here, and whether keys
/// must be named.
pub(super) fn build(telling: ResponseRenderer, origin: &KeyExtractor) -> Option<Value> {
    let text = TEMPLATE.replace(
        "\"429\":",
        &format!("\"{}\":", telling.deny_status.as_u16()),
    );
    let mut document: Value = serde_json::from_str(&text).ok()?;
    let problems = Problem::ALL.map(|problem| {
        let about = problem.info();
        let status = if problem == Problem::Denied {
            telling.deny_status
        } else {
            about.status
        };
        let told = json!({
            "title": about.title,
            "status": status.as_u16(),
            "type": problem.type_uri(),
        });
        (about.code.to_owned(), told)
    });
    if *origin == KeyExtractor::None {
        require_keys(&mut document)?;
    }
    document["x-problems"] = Value::Object(problems.into_iter().collect());
    document["info"]["version"] = json!(env!("CARGO_PKG_VERSION"));
    fill_in(&mut document["components"])?;
    for path in document["paths"].as_object_mut()?.values_mut() {
        path.as_object_mut()?.values_mut().try_for_each(fill_in)?;
    }
    Some(document)
}

/// Says that checks must name their key. The one whose key may be in the query or in the body is left
/// as it is, since that cannot be said.
fn require_keys(document: &mut Value) -> Option<()> {
    let key = document.pointer_mut("/components/parameters/Key")?;
    key["required"] = json!(true);
    let check = document.pointer_mut("/components/schemas/Check")?;
    check["required"] = json!(["policy", "key"]);
    check["properties"]["key"]["type"] = json!("string");
    Some(())
}

/// Gives each of the responses that is only named, by the codes of its problems, its content.
fn fill_in(place: &mut Value) -> Option<()> {
    for response in place["responses"].as_object_mut()?.values_mut() {
        if let Some(codes) = response.get("x-codes") {
            *response = json!({
                "description": format!("Refused: {codes}"),
                "x-codes": codes,
                "content": {PROBLEM_JSON: {"schema": {"$ref": "#/components/schemas/Problem"}}},
            });
        }
    }
    Some(())
}
