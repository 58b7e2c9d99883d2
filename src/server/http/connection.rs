//! One connection: HTTP/1.1 or HTTP/2, whichever its first bytes say, until it ends, is idle for too
//! long, or the node stops.
//!
//! All that belongs to a connection ends with it: the streams of HTTP/2 are tasks of its own set. So does
//! a connection of which an answer is not taken for as long as it might be idle, and at once if its host, or
//! all together, leave too much unread ([`crate::server::Bounds`]) or cancel too much ([`HttpLimits`]). A node
//! that stops waits for what it has yet to say itself, and not for a client that does not read.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::response::Response;
use http::Request;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf, join};
use tokio::task::yield_now;
use tokio::time::sleep;

use super::bounds::{
    HEAD_BYTES_MAX, HEADERS_MAX, HttpLimits, PING_INTERVAL, PING_TIMEOUT, STREAMS_MAX,
    TURN_BYTES_MAX,
};
use super::edge::{Edge, RemoteAddress, Rules};
use super::tasks::{Tasks, reap};
use crate::server::Backend;
use crate::server::admission::Admission;
use crate::server::shares::Share;

/// How long a connection that is to end may take when nothing of it is being answered any more.
const END_WAIT: Duration = Duration::from_secs(1);

/// Counted for each unread piece of an answer besides its bytes: a stream that cannot end costs more than a
/// short answer.
const PIECE_BYTES: usize = 1024;

/// Serves a connection to its end.
pub(super) async fn serve<S: Backend>(
    ((read, write), peer): (
        (
            impl AsyncRead + Unpin + Send + 'static,
            impl AsyncWrite + Unpin + Send + 'static,
        ),
        SocketAddr,
    ),
    router: Router,
    edge: &Edge<S>,
) {
    let rules = &edge.rules;
    let tasks = Tasks::default();
    let visit = Arc::new(Visit {
        router: TowerToHyperService::new(router),
        remote: RemoteAddress(peer.ip()),
        rules: Arc::clone(rules),
        progress: Progress::default(),
    });
    let builder = builder(tasks.clone(), &rules.bounds);
    let answering = Arc::clone(&visit);
    let read = Paced {
        read,
        visit: Arc::clone(&visit),
    };
    let stream = TokioIo::new(join(read, write));
    // Busy from here on: an HTTP/2 stream is a task that begins later.
    let service =
        service_fn(move |request| Arc::clone(&answering).answer(request, Busy::begin(&answering)));
    let mut connection = pin!(builder.serve_connection(stream, service));
    let mut stop = pin!(edge.stopping.triggered());
    let mut tick = pin!(sleep(rules.bounds.idle_timeout));
    let mut watch = Watch::default();
    let mut cancelled = rules.cancelled.begin(peer.ip());
    loop {
        let served = poll_fn(|cx| {
            visit.progress.turn_bytes.store(0, Ordering::Relaxed);
            match connection.as_mut().poll(cx) {
                Poll::Pending if !visit.count_cancelled(&mut cancelled) => {
                    Poll::Ready(Err("too many requests are cancelled".into()))
                }
                // It had its turn: what is unread now is what its client does not take.
                Poll::Pending if !visit.count_unread(edge.desk.admission()) => {
                    Poll::Ready(Err("too many answers are not taken".into()))
                }
                polled => polled,
            }
        });
        tokio::select! {
            ended = served => {
                if let Err(error) = ended {
                    rules.counts.ended(&*error);
                    tracing::debug!(address = %peer, %error, "connection lost");
                }
                return;
            }
            () = stop.as_mut(), if !watch.ends => {
                watch.ends = true;
                connection.as_mut().graceful_shutdown();
                tick.set(sleep(END_WAIT));
            }
            () = tick.as_mut() => {
                reap(&mut tasks.0.lock());
                cancelled = rules.cancelled.begin(peer.ip());
                match watch.look(&visit.progress) {
                    Look::Busy => {}
                    Look::Idle if watch.ends => return,
                    Look::Idle => {
                        watch.ends = true;
                        connection.as_mut().graceful_shutdown();
                    }
                    Look::Unread => {
                        tracing::debug!(address = %peer, "connection closed: its client does not read");
                        return;
                    }
                }
                tick.set(sleep(if watch.ends { END_WAIT } else { rules.bounds.idle_timeout }));
            }
        }
    }
}

fn builder(tasks: Tasks, bounds: &HttpLimits) -> Builder<Tasks> {
    let mut builder = Builder::new(tasks);
    builder
        .http1()
        .timer(TokioTimer::new())
        // Who has said all may close its half; whether it is gone is only known once it is answered.
        .half_close(true)
        .header_read_timeout(bounds.idle_timeout)
        .max_buf_size(HEAD_BYTES_MAX.into())
        .max_headers(HEADERS_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(HEAD_BYTES_MAX.into())
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(bounds.max_cancelled)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    builder
}

/// What a connection reads, so much in a turn: `h2` takes in all requests that are there before it hands on
/// the first, and each may need a hundred times the memory that it took on its way.
struct Paced<R> {
    read: R,
    visit: Arc<Visit>,
}

impl<R: AsyncRead + Unpin> AsyncRead for Paced<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let so_far = self.visit.progress.turn_bytes.load(Ordering::Relaxed);
        if so_far >= TURN_BYTES_MAX {
            // It goes on when the others on this thread, and what was read, have had their turn.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.read).poll_read(cx, buffer);
        let bytes = buffer.filled().len().saturating_sub(before);
        let turn_bytes = &self.visit.progress.turn_bytes;
        turn_bytes.fetch_add(bytes, Ordering::Relaxed);
        polled
    }
}

/// What the requests of a connection share.
struct Visit {
    router: TowerToHyperService<Router>,
    remote: RemoteAddress,
    rules: Arc<Rules>,
    progress: Progress,
}

impl Visit {
    async fn answer(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        _until_answered: Busy,
    ) -> Result<Response, Infallible> {
        let open = self.progress.open.load(Ordering::Relaxed);
        if open > u64::from(STREAMS_MAX) {
            // Some are cancelled, then, and `hyper` drops those as soon as they wait.
            self.progress.cancelled.fetch_add(1, Ordering::Relaxed);
            yield_now().await;
        }
        request.extensions_mut().insert(self.remote);
        #[cfg(feature = "otlp")]
        let response = self.traced(request).await?;
        #[cfg(not(feature = "otlp"))]
        let response = self.router.call(request).await?;
        self.rules.counts.answered(&response);
        Ok(response.map(|body| {
            Body::new(Watched {
                body,
                visit: self,
                awaited: None,
            })
        }))
    }

    /// Has the node count the requests that were cancelled; false if they are too many, with all of their host.
    fn count_cancelled(&self, counted: &mut Share) -> bool {
        let cancelled = self.progress.cancelled.swap(0, Ordering::Relaxed);
        cancelled == 0 || counted.add(cancelled, self.rules.bounds.max_cancelled)
    }

    /// Has the node count what is unread; false if that is too much, with all that others leave unread.
    fn count_unread(&self, admission: &Admission) -> bool {
        let RemoteAddress(reader) = self.remote;
        let mut unread = self.progress.unread.lock();
        unread.values_mut().all(|(bytes, counted)| {
            if counted.is_none() {
                *counted = admission.unread_tcp(reader, bytes.saturating_add(PIECE_BYTES));
            }
            counted.is_some()
        })
    }
}

/// A body that is asked for piece by piece, as its client reads.
struct Watched {
    body: Body,
    visit: Arc<Visit>,
    /// The next piece, while it is asked for and not there yet.
    awaited: Option<Busy>,
}

impl HttpBody for Watched {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let asked = Busy::begin(&self.visit);
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        self.awaited = polled.is_pending().then_some(asked);
        polled.map_ok(|frame| frame.map_data(|bytes| Piece::unread(bytes, &self.visit)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(feature = "otlp")]
impl Visit {
    /// The router's answer, in a span if the request is sampled.
    async fn traced(&self, request: Request<Incoming>) -> Result<Response, Infallible> {
        use tracing::Instrument as _;
        let (method, path) = (request.method(), request.uri().path());
        let span = crate::telemetry::request_span(method, path, request.headers());
        let response = self.router.call(request).instrument(span.clone()).await?;
        // An unsigned number would be told as text.
        let status = i64::from(response.status().as_u16());
        span.record("http.response.status_code", status);
        Ok(response)
    }
}

/// What of a connection's requests is still being answered.
#[derive(Debug, Default)]
struct Progress {
    /// Requests, and pieces of bodies, that the node has still to answer or to make.
    open: AtomicU64,
    /// How many it has.
    done: AtomicU64,
    /// Requests that were cancelled before the node began with them, or came among such; those that
    /// [`Visit::count_cancelled`] has not counted yet.
    cancelled: AtomicUsize,
    /// Bytes read since the connection's turn began.
    turn_bytes: AtomicUsize,
    /// How many pieces of answers there were: the number of the next one.
    pieces: AtomicU64,
    /// Those that are not sent yet, by their numbers: their length, and what the node has counted of it.
    unread: Mutex<BTreeMap<u64, (usize, Option<Share>)>>,
}

impl Progress {
    fn is_busy(&self) -> bool {
        self.open.load(Ordering::Relaxed) > 0
    }

    /// The number of the piece that has waited longest for its client.
    fn oldest_unread(&self) -> Option<u64> {
        self.unread.lock().keys().next().copied()
    }
}

/// Looks at a connection's progress now and then, and remembers what it saw last.
#[derive(Debug, Default)]
struct Watch {
    /// How much the node had answered.
    done: u64,
    /// The piece that had waited longest for its client.
    unread: Option<u64>,
    /// The connection takes no new requests, and is to end.
    ends: bool,
}

/// What became of a connection since the last look.
enum Look {
    /// The node was answering, or is.
    Busy,
    /// It was not.
    Idle,
    /// The client has taken nothing of an answer all the time.
    Unread,
}

impl Watch {
    fn look(&mut self, progress: &Progress) -> Look {
        let unread = progress.oldest_unread();
        let done = progress.done.load(Ordering::Relaxed);
        let is_idle = done == self.done && !progress.is_busy();
        let is_unread = unread.is_some() && unread == self.unread;
        (self.done, self.unread) = (done, unread);
        // One that is to end waits for no client: it is over as soon as the node has said all.
        if is_unread && !self.ends {
            Look::Unread
        } else if is_idle {
            Look::Idle
        } else {
            Look::Busy
        }
    }
}

/// A request that is being answered, or a piece of a body that is being made, until this is dropped.
struct Busy(Arc<Visit>);

impl Busy {
    fn begin(visit: &Arc<Visit>) -> Self {
        visit.progress.open.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(visit))
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.progress.done.fetch_add(1, Ordering::Relaxed);
        self.0.progress.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A piece of an answer, which is unread until `hyper` has sent it and drops it.
struct Piece {
    bytes: Bytes,
    visit: Arc<Visit>,
    number: u64,
}

impl Piece {
    fn unread(bytes: Bytes, visit: &Arc<Visit>) -> Bytes {
        let progress = &visit.progress;
        let number = progress.pieces.fetch_add(1, Ordering::Relaxed);
        progress.unread.lock().insert(number, (bytes.len(), None));
        Bytes::from_owner(Self {
            bytes,
            visit: Arc::clone(visit),
            number,
        })
    }
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        self.visit.progress.unread.lock().remove(&self.number);
    }
}
