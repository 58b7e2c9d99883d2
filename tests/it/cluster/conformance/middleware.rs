//! Runs the steps `request` and `finish`, which pass through the tower layer.

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::routing::get;
use axum::{Extension, Router};
use http::Request;
use http::request::Parts;
use ratelimit_client::layer::HeaderStyle;
use ratelimit_client::{Admitted, Client, KeyExtractor, RateLimitLayer};
use serde_json::{Value, json};
use tokio::sync::Barrier;
use tokio::task::JoinHandle;
use tower_service::Service as _;
use tracing::instrument::WithSubscriber;

use super::{items, text};

/// A request whose handler is running.
pub(super) struct HeldRequest {
    /// The handler passes this when it starts, and again when it may return.
    barrier: Arc<Barrier>,
    response: JoinHandle<Value>,
}

impl HeldRequest {
    /// Fails if the layer responds instead of the handler.
    pub(super) async fn start(client: &Client, step: &Value) -> Result<Self, String> {
        let barrier = Arc::new(Barrier::new(2));
        let in_handler = Arc::clone(&barrier);
        let handler = move || async move {
            in_handler.wait().await;
            in_handler.wait().await;
        };
        let app = Router::new().route("/", get(handler));
        let call = respond(app.layer(to_layer(client, step)));
        let mut response = tokio::spawn(call.with_current_subscriber());
        tokio::select! {
            _ = barrier.wait() => {}
            early = &mut response => return Err(format!("{step} gave {early:?}")),
        }
        Ok(Self { barrier, response })
    }

    pub(super) async fn finish(self) -> Value {
        self.barrier.wait().await;
        self.response.await.unwrap()
    }
}

pub(super) async fn request(client: &Client, step: &Value) -> Value {
    let refunds = if step["refund"] == true { 2 } else { 0 };
    let handler = move |Extension(admitted): Extension<Admitted>| async move {
        for _ in 0..refunds {
            admitted.refund().await.unwrap();
        }
    };
    let app = Router::new().route("/", get(handler));
    respond(app.layer(to_layer(client, step))).await
}

fn fixed_key(check: &Value) -> impl KeyExtractor + use<> {
    let key = text(&check["key"]).to_owned();
    move |_: &Parts| Some(key.clone())
}

fn to_layer(client: &Client, step: &Value) -> RateLimitLayer {
    let mut checks = items(&step["checks"]);
    let first = checks.next().unwrap();
    let cost = first["cost"].as_u64().unwrap_or(1);
    let mut layer = RateLimitLayer::new(client.clone(), text(&first["policy"]), fixed_key(first));
    for check in checks {
        layer = layer.also(text(&check["policy"]), fixed_key(check));
    }
    let style = match step["headers"].as_str() {
        Some("x-ratelimit") => HeaderStyle::XRateLimit,
        Some("both") => HeaderStyle::Both,
        Some("none") => HeaderStyle::None,
        _ => HeaderStyle::Ietf,
    };
    layer.cost(move |_| cost).header_style(style)
}

async fn respond(mut app: Router) -> Value {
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
            "cache-control": header("cache-control"),
            "x-ratelimit-limit": header("x-ratelimit-limit"),
            "x-ratelimit-remaining": header("x-ratelimit-remaining"),
            "x-ratelimit-reset": header("x-ratelimit-reset"),
        },
    })
}
