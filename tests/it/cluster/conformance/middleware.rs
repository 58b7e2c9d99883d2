//! Runs a `request` step, which passes through the tower layer.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::routing::get;
use http::Request;
use http::request::Parts;
use ratelimit_client::{Client, KeyExtractor, RateLimitLayer};
use serde_json::{Value, json};
use tower_service::Service as _;

use super::{items, text};

fn fixed_key(check: &Value) -> impl KeyExtractor + use<> {
    let key = text(&check["key"]).to_owned();
    move |_: &Parts| Some(key.clone())
}

pub(super) async fn request(client: &Client, step: &Value) -> Value {
    let mut checks = items(&step["checks"]);
    let first = checks.next().unwrap();
    let mut layer = RateLimitLayer::new(client.clone(), text(&first["policy"]), fixed_key(first));
    for check in checks {
        layer = layer.also(text(&check["policy"]), fixed_key(check));
    }

    let mut app: Router = Router::new().route("/", get(async || ())).layer(layer);
    let response = app.call(Request::new(Body::empty())).await.unwrap();
    let (head, body) = response.into_parts();
    let body = to_bytes(body, usize::MAX).await.unwrap();
    let header = |name: &str| head.headers.get(name).map(|value| value.to_str().unwrap());
    json!({
        "status": head.status.as_u16(),
        "message": String::from_utf8_lossy(&body).trim_end(),
        "headers": {
            "ratelimit": header("ratelimit"),
            "ratelimit-policy": header("ratelimit-policy"),
            "retry-after": header("retry-after"),
        },
    })
}
