//! Serves `/openapi.json`. Tests compare the document with the routes and with real responses.

use std::sync::{Arc, OnceLock};

use axum::body::Bytes;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use http::header::CONTENT_TYPE;
use serde_json::{Value, json};

use super::problem::{PROBLEM_JSON, Problem};

/// The parts of the document that depend neither on the settings nor on the list of problems.
const TEMPLATE: &str = include_str!("openapi.json");

/// The OpenAPI document of this node, built on first use.
#[derive(Debug)]
pub(super) struct OpenApiDocument {
    deny_status: StatusCode,
    key_required: bool,
    json: OnceLock<Bytes>,
}

/// `GET /openapi.json`.
pub(super) async fn document(State(document): State<Arc<OpenApiDocument>>) -> Response {
    let json = document
        .json
        .get_or_init(|| document.build().to_string().into());
    ([(CONTENT_TYPE, "application/json")], json.clone()).into_response()
}

impl OpenApiDocument {
    /// `key_required` is set if the node has no `key_from`.
    pub(super) fn new(deny_status: StatusCode, key_required: bool) -> Arc<Self> {
        Arc::new(Self {
            deny_status,
            key_required,
            json: OnceLock::new(),
        })
    }

    pub(super) fn build(&self) -> Value {
        let mut document: Value =
            serde_json::from_str(TEMPLATE).expect("the template is valid JSON");
        document["info"]["version"] = json!(env!("CARGO_PKG_VERSION"));
        document["x-problems"] = Problem::ALL
            .into_iter()
            .map(|problem| (problem.info().code, describe(problem)))
            .collect();
        if self.key_required {
            // `POST /v1/check/{policy}` is left alone: OpenAPI cannot express "in the query or in
            // the body".
            let components = &mut document["components"];
            components["parameters"]["Key"]["required"] = json!(true);
            components["schemas"]["Check"]["required"] = json!(["policy", "key"]);
            components["schemas"]["Check"]["properties"]["key"]["type"] = json!("string");
        }
        expand_error_responses(&mut document["components"]);
        members(&mut document["paths"])
            .flat_map(members)
            .filter(|operation| operation.is_object())
            .for_each(expand_error_responses);
        for operation in members(&mut document["paths"]["/v1/check/{policy}"]) {
            self.apply_deny_status(&mut operation["responses"]);
        }
        document
    }

    fn apply_deny_status(&self, responses: &mut Value) {
        let responses = responses.as_object_mut().expect("an operation has them");
        let denied = responses.remove("429").expect("a check can be denied");
        responses
            .entry(self.deny_status.as_str())
            .and_modify(|error| error["description"] = json!("Denied, or an error"))
            .or_insert(denied);
    }
}

fn describe(problem: Problem) -> Value {
    let info = problem.info();
    json!({"title": info.title, "status": info.status.as_u16(), "type": problem.type_uri()})
}

/// Expands each of `parent`'s responses that the template abbreviates to a list of problem codes.
fn expand_error_responses(parent: &mut Value) {
    for response in members(&mut parent["responses"]) {
        if let Some(codes) = response.get("x-codes") {
            *response = json!({
                "description": format!("Error: {codes}"),
                "x-codes": codes,
                "content": {PROBLEM_JSON: {"schema": {"$ref": "#/components/schemas/Problem"}}},
            });
        }
    }
}

fn members(object: &mut Value) -> impl Iterator<Item = &mut Value> {
    object
        .as_object_mut()
        .into_iter()
        .flat_map(|object| object.values_mut())
}
