//! The status page, and the stream of events that keeps it live. One file without a build step; all
//! that it shows comes from this node, as this node sees the cluster.

mod view;

use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::extract::{Request, State};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse as _, Response};
use futures_util::{Stream, StreamExt as _, stream};
use http::Method;
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;
use view::Counted;
pub(super) use view::under_replicated;

use super::edge::Edge;
use super::problem::{ApiError, Problem};
use super::query::{Parameter, Parameters};
use super::routes::At;
use crate::server::Backend;

/// Everything the page is made of.
const HTML: &str = include_str!("page.html");

/// What the page may load: itself, and the events of this node.
const POLICY: &str = "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; \
                      img-src data:; connect-src 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Time between two events.
const PERIOD: Duration = Duration::from_secs(1);

/// Most pages that are kept live at once.
const WATCHERS_MAX: usize = 32;

/// How many views were made, and the last one.
type Made = (u64, Arc<str>);

/// Those who keep a page live. All are told the same: each view costs a look at the whole node. It is made
/// by a task that goes with the last of them.
#[derive(Debug, Default)]
pub(super) struct Watchers(Mutex<Weak<watch::Sender<Made>>>);

impl Watchers {
    /// Whether any are left to be told. If not, the next one gets a task of its own.
    fn are_left(&self, tell: &watch::Sender<Made>) -> bool {
        let mut telling = self.0.lock();
        let are_left = tell.receiver_count() > 0;
        if !are_left {
            *telling = Weak::new();
        }
        are_left
    }
}

impl<S: Backend> Edge<S> {
    /// A place among those who are told how the node is; none if there are too many.
    fn watch(&self) -> Option<watch::Receiver<Made>> {
        let mut telling = self.rules.watchers.0.lock();
        if let Some(tell) = telling.upgrade() {
            return (tell.receiver_count() < WATCHERS_MAX).then(|| tell.subscribe());
        }
        let (tell, told) = watch::channel(Made::default());
        let tell = Arc::new(tell);
        *telling = Arc::downgrade(&tell);
        tokio::spawn(self.clone().tell(tell));
        Some(told)
    }

    /// Makes a view each second, as long as anybody watches and the node tells how it is.
    async fn tell(self, tell: Arc<watch::Sender<Made>>) {
        let mut last = Counted::default();
        while self.rules.watchers.are_left(&tell) {
            let Some((view, counted)) = self.view(last).await else {
                return;
            };
            last = counted;
            tell.send_modify(|made| *made = (made.0.saturating_add(1), view.into()));
            sleep(PERIOD).await;
        }
    }
}

/// `GET /`: the page.
pub(super) async fn page() -> Response {
    let headers = [
        (CONTENT_TYPE, "text/html; charset=utf-8"),
        (CONTENT_SECURITY_POLICY, POLICY),
        (CACHE_CONTROL, "no-cache"),
    ];
    (headers, HTML).into_response()
}

/// `GET /v1/events`: how the node is, a JSON object at once and then each second, until the node stops or
/// the request's time is over.
pub(super) async fn events<S: Backend>(
    State(edge): At<S>,
    request: Request,
) -> Result<Response, ApiError> {
    let parameters = Parameters::read(request.uri().query(), &[Parameter::TimeoutMs])?;
    let left = parameters.timeout()?;
    let Some(told) = edge.watch() else {
        let detail = format!("{WATCHERS_MAX} pages are watched already; close one");
        return Err(Problem::Overloaded.because(detail));
    };
    if request.method() == Method::HEAD {
        return Ok(([(CONTENT_TYPE, "text/event-stream")], "").into_response());
    }
    // One at once, and then as many as there are periods in the time.
    let more = left.map_or(usize::MAX, |left| {
        usize::try_from(left.as_secs() / PERIOD.as_secs()).unwrap_or(usize::MAX)
    });
    let events = views(told).take(more.saturating_add(1));
    let events = events.map(|view| Ok::<_, Infallible>(Event::default().data(view)));
    Ok(Sse::new(events.take_until(edge.stopping.triggered())).into_response())
}

/// The last view at once, and then each new one.
fn views(told: watch::Receiver<Made>) -> impl Stream<Item = Arc<str>> + Send {
    stream::unfold((told, 0), |(mut told, seen)| async move {
        let made = told.wait_for(|(number, _)| *number > seen).await.ok()?;
        let (number, view) = made.clone();
        drop(made);
        Some((view, (told, number)))
    })
}
