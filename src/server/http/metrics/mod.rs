//! What `/metrics` tells, in the text format of Prometheus. All but the edge's own counts is asked for
//! when it is scraped. No metric is labelled by a key.

mod counts;
mod families;
mod figures;
mod page;

use std::sync::Arc;

use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
pub(super) use counts::Counts;
pub(crate) use figures::{Figures, NodeFigures};
use http::header::CONTENT_TYPE;
use tokio::task::spawn_blocking;

use super::edge::{Edge, Look};
use super::problem::{ApiError, Problem};
use super::routes::At;
use crate::server::Backend;

/// `GET /metrics`.
pub(super) async fn metrics<S: Backend>(State(edge): At<S>) -> Result<Response, ApiError> {
    let text = edge.metrics().await.ok_or_else(|| {
        Problem::Unavailable.because("the node does not tell how it is; see its log")
    })?;
    Ok(([(CONTENT_TYPE, page::CONTENT_TYPE)], text).into_response())
}

impl<S: Backend> Edge<S> {
    async fn metrics(&self) -> Option<String> {
        let look = self.look().await.unwrap_or_default();
        let edge = self.clone();
        // One at a time, since tens of thousands of policies take much memory, and much time in which a
        // serving thread would answer nobody.
        let turn = Arc::clone(&self.rules.metrics_turn).lock_owned().await;
        let text = spawn_blocking(move || {
            let text = edge.text(&look);
            drop(turn);
            text
        });
        text.await.ok()?
    }

    fn text(&self, look: &Look) -> Option<String> {
        let (status, ring) = &**look;
        let status = status.as_ref()?;
        let node = self.rules.figures.figures();
        let mut families = families::of_node(status, &node);
        families.extend(families::of_cluster(ring, status));
        families.extend(families::of_requests(self.desk.latencies()));
        families.extend(self.rules.counts.families());
        families.extend(families::of_envoy(&self.rules.envoy));
        page::text(families).ok()
    }
}
