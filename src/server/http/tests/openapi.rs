//! Compares `/openapi.json` with the routes, the problem table and real responses.

use std::collections::BTreeSet;

use serde_json::json;

use super::*;
use crate::http::openapi::finish;
use crate::http::problem::Problem;
use crate::http::routes::Routes;

fn routes() -> Routes {
    let dispatcher = Dispatcher::new(
        FakeBackend::granting("free"),
        ServerLimits::default(),
        || MonoTime::from_ns(0),
    );
    let frontend = HttpFrontend::new(&settings());
    let api = frontend.rest_api(&dispatcher);
    let (routes, _) = frontend.routes(&api, &dispatcher);
    routes
}

fn build() -> Value {
    finish(routes().document)
}

/// Follows a `$ref`, which must resolve, or returns `value` itself.
fn resolve<'a>(document: &'a Value, value: &'a Value) -> &'a Value {
    match value["$ref"].as_str() {
        Some(target) => document.pointer(target.trim_start_matches('#')).unwrap(),
        None => value,
    }
}

/// Returns the method and path of each operation.
fn operations(document: &Value) -> BTreeSet<(String, String)> {
    let paths = document["paths"].as_object().unwrap().iter();
    let operations = paths.flat_map(|(path, methods)| {
        let methods = methods.as_object().unwrap().keys();

        methods.map(move |method| (method.to_uppercase(), path.clone()))
    });
    operations.collect()
}

#[tokio::test]
async fn document_lists_exactly_the_routes_and_methods() {
    let document = build();
    let table = routes().table;
    let listed = table.iter().flat_map(|(path, route)| {
        let methods = route.allowed.iter();
        methods.map(|method| (method.as_str(), path.as_str()))
    });
    let others = [
        ("GET", "/openapi.json"),
        ("HEAD", "/openapi.json"),
        ("POST", "/json"),
        ("GET", "/healthcheck"),
        ("HEAD", "/healthcheck"),
        // These share the route of a key.
        ("POST", "/v1/keys/{policy}/{key}/pause"),
        ("POST", "/v1/keys/{policy}/pause"),
    ];
    let known = listed
        .chain(others)
        .map(|(method, path)| (method.to_owned(), path.replace('*', "")));
    assert_eq!(operations(&document), known.collect());
    assert_eq!(document["info"]["version"], env!("CARGO_PKG_VERSION"));
}

#[tokio::test]
async fn every_problem_is_listed_by_an_operation() {
    let document = build();
    let mut listed = BTreeSet::new();
    for (method, path) in operations(&document) {
        let responses = &document["paths"][path][method.to_lowercase()]["responses"];
        for response in responses.as_object().unwrap().values() {
            let codes = response["x-codes"].as_array().into_iter().flatten();
            listed.extend(codes.map(|code| code.as_str().unwrap()));
        }
    }
    for problem in Problem::ALL {
        let code = problem.info().code;
        if problem != Problem::Denied {
            let pointer = problem.type_uri().replace("/openapi.json#", "");
            let described = document.pointer(&pointer).unwrap();
            assert_eq!(described["title"], problem.info().title);
        }
        let global_problems = [
            Problem::Denied,
            Problem::NotFound,
            Problem::MethodNotAllowed,
            Problem::Internal,
        ];
        assert!(
            listed.contains(code) || global_problems.contains(&problem),
            "no operation lists {code}"
        );
    }
    assert!(document["paths"]["/v1/check"]["post"]["responses"]["429"].is_object());
    assert!(document["paths"]["/v1/check/{policy}"]["get"]["responses"]["429"].is_object());
}

#[tokio::test]
async fn the_key_of_a_check_is_required() {
    let document = build();
    for method in ["get", "head"] {
        let parameters = &document["paths"]["/v1/check/{policy}"][method]["parameters"];
        let parameters = parameters.as_array().unwrap().iter();
        let mut parameters = parameters.map(|value| resolve(&document, value));
        let key = parameters.find(|value| value["name"] == "key").unwrap();
        assert_eq!(key["required"], true);
    }
    let check = &document["components"]["schemas"]["Check"];
    let required = check["required"].as_array().unwrap();
    assert!(required.contains(&Value::from("key")));
}

#[tokio::test]
async fn references_resolve_and_arrays_have_item_types() {
    fn visit(value: &Value, document: &Value) {
        match value {
            Value::Object(object) => {
                resolve(document, value);
                // Client generators drop operations that have an array without `items`.
                let is_array = object.get("type").is_some_and(|value| value == "array");
                assert!(!is_array || object.contains_key("items"), "{value}");
                object.values().for_each(|value| visit(value, document));
            }
            Value::Array(array) => array.iter().for_each(|value| visit(value, document)),
            _ => {}
        }
    }
    let document = build();
    visit(&document, &document);
}

/// Asserts that `reply` matches the documented responses of its operation.
fn assert_documented(document: &Value, method: &str, path: &str, reply: &Reply) {
    let operation = &document["paths"][path][method.to_lowercase()];
    let response = resolve(document, &operation["responses"][reply.status.to_string()]);
    assert!(response.is_object(), "{method} {path} {}", reply.status);
    let media_type = reply.header("content-type").unwrap_or_default();
    let media_type = media_type.split(';').next().unwrap_or_default();
    match response.get("content") {
        Some(content) => assert!(
            content.get(media_type).is_some(),
            "{method} {path} {media_type}"
        ),
        None => assert!(reply.body.is_empty(), "{method} {path}"),
    }
    if media_type == "application/problem+json" && reply.status != 429 {
        let code = Value::String(reply.code());
        let codes = response["x-codes"].as_array().unwrap();
        assert!(codes.contains(&code), "{method} {path} {code}");
    }
}

#[tokio::test]
async fn real_responses_are_documented() {
    let server = TestServer::start().await;
    server.backend.script("deny", Script::Deny);
    let document = server
        .request(&bodiless("GET /openapi.json", &[]))
        .await
        .json();
    let authorization = format!("Authorization: Bearer {TOKEN}");
    let authorization = &[authorization.as_str()][..];
    let one = "/v1/check/{policy}";
    let key = "/v1/keys/{policy}/{key}";
    for (path, start, headers) in [
        (one, "GET /v1/check/free?key=a", &[][..]),
        (one, "GET /v1/check/deny?key=a", &[]),
        (one, "GET /v1/check/free", &[]),
        (one, "GET /v1/check/%ff?key=a", &[]),
        (one, "GET /v1/check/none?key=a", &[]),
        (one, "HEAD /v1/check/free?key=a", &[]),
        (one, "HEAD /v1/check/deny?key=a", &[]),
        (one, "POST /v1/check/free?key=a", &[]),
        ("/v1/check", "POST /v1/check", &[]),
        (key, "GET /v1/keys/free/a?cost=a", authorization),
        (key, "DELETE /v1/keys/free/a", &[]),
        (key, "DELETE /v1/keys/free/a", authorization),
        ("/healthz", "GET /healthz", &[]),
        ("/healthz", "HEAD /healthz", &[]),
        ("/readyz", "GET /readyz", &[]),
        ("/readyz", "GET /readyz?in_sync=yes", &[]),
        ("/metrics", "GET /metrics", &[]),
        ("/openapi.json", "GET /openapi.json", &[]),
        ("/v1/cluster", "GET /v1/cluster", &[]),
        ("/v1/hot-keys", "GET /v1/hot-keys", &[]),
        ("/v1/hot-keys", "GET /v1/hot-keys", authorization),
        ("/json", "POST /json", &[]),
        ("/healthcheck", "GET /healthcheck", &[]),
        ("/healthcheck", "HEAD /healthcheck", &[]),
    ] {
        let method = start.split(' ').next().unwrap();
        let reply = server.request(&bodiless(start, headers)).await;
        assert_documented(&document, method, path, &reply);
    }
}

#[tokio::test]
async fn schemas_suit_client_generators() {
    let document = build();
    // It would shadow Java's annotation.
    assert!(document["components"]["schemas"].get("Override").is_none());
    assert!(!document.to_string().contains(r#""format":"uint"#));

    let schemas = &document["components"]["schemas"];
    let limit = &schemas["Check"]["properties"]["limit"];
    assert_eq!(limit["type"], json!(["array", "null"]));
    let union = &schemas["EnvoyRequest"]["properties"]["hitsAddend"];
    assert!(!union.as_object().unwrap().contains_key("default"));
}

#[tokio::test]
async fn statuses_and_problems_of_a_real_node_are_documented() {
    let node = TestNode::start("policy.api.limits = [\"4/hour\", \"9/day\"]");
    let document = node.send("GET /openapi.json", &[]).await.json();
    let send = async |path: &str, start: &str, body: Value, status: u16| {
        let mut head = format!("{JSON}\r\n{ADMIN}");
        if start == "PUT /v1/policies" {
            head += "\r\nIf-Match: *";
        }
        let reply = node
            .request(&with_body(start, &head, &body.to_string()))
            .await;
        assert_eq!(reply.status, status, "{start}");
        let method = start.split(' ').next().unwrap();
        assert_documented(&document, method, path, &reply);

        reply
    };
    let post =
        async |path: &str, body, status| send(path, &format!("POST {path}"), body, status).await;
    let checks = |cost: u64| json!({"checks": [{"policy": "api", "key": "k", "cost": cost}]});
    let token = post("/v1/reservations", checks(1), 201).await.json();
    let token = token["reservation"].as_str().unwrap();
    post("/v1/reservations", checks(4), 429).await;
    for (cost, status) in [(1, 200), (4, 429), (5, 400)] {
        post("/v1/check", checks(cost), status).await;
        let body = json!({"key": "k", "cost": cost});
        send("/v1/check/{policy}", "POST /v1/check/api", body, status).await;
    }
    let batch = json!({"requests": [checks(0), checks(4), checks(5)]});
    post("/v1/batch", batch, 200).await;
    post("/v1/charge", checks(5), 200).await;
    let settlements = json!({"requests": [{"reservation": token, "costs": []}]});
    post("/v1/settlements", settlements, 200).await;
    for (method, path, body, status) in [
        ("POST", "/v1/reservations/{token}/renew", json!({}), 204),
        (
            "POST",
            "/v1/reservations/{token}/settle",
            json!({"costs": [1]}),
            204,
        ),
        ("DELETE", "/v1/reservations/{token}", json!({}), 404),
    ] {
        let start = format!("{method} {}", path.replace("{token}", token));
        send(path, &start, body, status).await;
    }
    for (path, start, status) in [
        ("/v1/peek/{policy}", "POST /v1/peek/api?key=k", 200),
        ("/v1/keys/{policy}/{key}", "GET /v1/keys/api/k", 200),
        ("/v1/keys/{policy}/{key}", "GET /v1/keys/none/k", 404),
        ("/v1/keys/{policy}", "DELETE /v1/keys/api?key=k", 204),
        ("/v1/cluster", "GET /v1/cluster", 200),
        ("/v1/hot-keys", "GET /v1/hot-keys", 200),
        ("/v1/denials/{policy}/{key}", "GET /v1/denials/api/k", 200),
        ("/v1/denials/{policy}", "GET /v1/denials/none?key=k", 404),
        ("/v1/policies", "GET /v1/policies", 200),
        ("/v1/policies/history", "GET /v1/policies/history", 200),
        (
            "/v1/policies/history/{version}",
            "GET /v1/policies/history/1",
            200,
        ),
        ("/v1/policies", "PUT /v1/policies", 422),
    ] {
        send(path, start, json!({}), status).await;
    }
    let (key, stored) = ("/v1/keys/{policy}/{key}", "/v1/overrides/{policy}/{key}");
    let full = json!({"limits": "9/calendar-month", "expires_in_ms": 3_600_000, "reset_day": 2});
    for (method, path, body, status) in [
        ("PUT", key, json!({"used": [1, null]}), 204),
        ("PUT", key, json!({"used": [1]}), 400),
        ("GET", stored, json!({}), 404),
        ("PUT", stored, json!({"tier": "none"}), 400),
        ("PUT", stored, full, 200),
        (
            "PATCH",
            stored,
            json!({"limits": "5/s", "timezone": null}),
            200,
        ),
        ("PATCH", stored, json!({"limits": null}), 200),
        ("GET", stored, json!({}), 200),
        ("GET", "/v1/overrides", json!({}), 200),
        ("DELETE", stored, json!({}), 400),
    ] {
        let start = format!("{method} {}", path.replace("{policy}/{key}", "api/k"));
        send(path, &start, body, status).await;
    }
    let lift = "DELETE /v1/overrides/api/k?layer=temporary";
    send(stored, lift, json!({}), 204).await;
}
