//! Serves one HTTP/1.1 or HTTP/2 connection with hyper, and enforces the limits that hyper lacks.
//!
//! A connection is closed when it has been idle, or has left a response unread, for the idle
//! timeout. It is closed immediately when its host exceeds its quota of unread bytes or cancelled
//! requests. Until it has shown a token, the bounds of [`preauth`](crate::admission::preauth)
//! replace these quotas. On shutdown the node waits for its own handlers, but not for a client that
//! does not read.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::response::{IntoResponse as _, Response};
use futures_util::FutureExt as _;
use http::header::{CONNECTION, HeaderValue};
use http::{Request, Version};
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::rt::Executor;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use ratelimit_core::runtime::containment::{Contained, Mutex};
use ratelimit_core::runtime::spawn_low_priority;
use ratelimit_core::telemetry::LogThrottle;
use ratelimit_core::types::MonoTime;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf, Take, join, split};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::{JoinSet, yield_now};
use tokio::time::sleep;
use tokio_rustls::server::TlsStream;

use super::console::ConsoleFile;
use super::expiry::ConnectionExpiry;
use super::hang_up::{ReadAhead, WaitingFlag};
use super::input_memory::InputMemory;
use super::problem::{ApiError, HttpCounters};
use super::request::{HttpLimits, MAX_HEAD_BYTES};
use super::resets::ResetScanner;
use super::routes::has_checks_or_descriptors;
use super::service::HttpService;
use super::streams::{REQUEST_OVERHEAD_BYTES, StreamLimiter, StreamPermit};
use crate::admission::Admission;
use crate::admission::per_host::{PerHostQuota, QuotaPermit};
use crate::admission::preauth::{OverBudget, PreAuth};
use crate::dispatch::Dispatcher;
use crate::frontend::tcp::RemoteAddress;
use crate::shutdown::{ShutdownSignal, log_panic};

/// Concurrent streams per HTTP/2 connection. Each waits for one commit, which allows about 100,000
/// grants per second.
const MAX_STREAMS: u32 = 256;

/// Bytes read in one poll of a connection. This is far more than [`MAX_STREAMS`] checks need.
const MAX_BYTES_PER_POLL: usize = 64 * 1024;

/// The same before an HTTP/2 connection has shown a token. It is charged for its input only after
/// that has been decoded, so this bounds how far it can overdraw.
const MAX_PREAUTH_BYTES_PER_POLL: usize = 2 * 1024;

const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a closing connection stays open after its handlers have finished.
const CLOSE_GRACE: Duration = Duration::from_secs(1);

/// Added to the size of each unread chunk, because the stream that it keeps open costs more than a
/// short response.
const CHUNK_OVERHEAD_BYTES: usize = 1024;

/// The two halves of a connection. They are boxed, so that hyper and h2 are not compiled again for
/// each type of stream.
pub(super) struct Socket {
    pub(super) reader: Box<dyn AsyncRead + Unpin + Send>,
    pub(super) writer: Box<dyn AsyncWrite + Unpin + Send>,
}

impl Socket {
    pub(super) fn plain(stream: TcpStream) -> Self {
        let (reader, writer) = stream.into_split();
        Self {
            reader: Box::new(reader),
            writer: Box::new(writer),
        }
    }

    pub(super) fn tls(stream: TlsStream<TcpStream>) -> Self {
        let (reader, writer) = split(stream);
        Self {
            reader: Box::new(reader),
            writer: Box::new(writer),
        }
    }
}

/// Serves connections with hyper.
#[derive(Debug)]
pub(super) struct HyperServer {
    service: HttpService,
    limits: HttpLimits,
    dispatcher: Dispatcher,
    streams: Arc<StreamLimiter>,
    counters: Arc<HttpCounters>,
    /// HTTP/2 requests that were cancelled before they started.
    cancellations: PerHostQuota,
    unreadable_log: Mutex<LogThrottle>,
}

impl HyperServer {
    pub(super) fn new(
        service: HttpService,
        limits: HttpLimits,
        dispatcher: Dispatcher,
        streams: Arc<StreamLimiter>,
        counters: Arc<HttpCounters>,
    ) -> Self {
        Self {
            service,
            limits,
            dispatcher,
            streams,
            counters,
            cancellations: PerHostQuota::new(limits.max_cancelled),
            unreadable_log: Mutex::default(),
        }
    }

    pub(super) async fn serve(
        &self,
        socket: Socket,
        peer: SocketAddr,
        preauth: PreAuth,
        expiry: ConnectionExpiry,
        shutdown: &ShutdownSignal,
    ) {
        let activity = Arc::new(Activity {
            preauth,
            ..Activity::default()
        });
        let handler = Arc::new(RequestHandler {
            service: self.service.clone(),
            remote: peer.ip(),
            expiry,
            opened_at: self.dispatcher.now(),
            dispatcher: self.dispatcher.clone(),
            streams: Arc::clone(&self.streams),
            counters: Arc::clone(&self.counters),
            activity: Arc::clone(&activity),
        });

        // This must not wait for `handle`, because an HTTP/2 request runs in a task that starts later.
        let service = service_fn(move |request| {
            handler.look_for_token(&request);
            Arc::clone(&handler).handle(request, BusyGuard::new(&handler.activity))
        });

        let read_ahead = ReadAhead::new(socket.reader);
        let reader = BudgetedReader {
            inner: read_ahead.clone().take(0),
            activity: Arc::clone(&activity),
        };
        let writer = TrackedWriter {
            inner: socket.writer,
            resets: ResetScanner::default(),
            activity: Arc::clone(&activity),
        };

        let executor = StreamExecutor {
            tasks: Arc::default(),
            activity: Arc::clone(&activity),
        };
        let builder = self.builder(executor.clone());
        let io = TokioIo::new(join(reader, writer));
        let mut connection = pin!(builder.serve_connection(io, service));

        let mut shutting_down = pin!(shutdown.triggered());
        let mut expired = pin!(activity.expired.notified().fuse());
        let mut tick = pin!(sleep(self.limits.idle_timeout));
        let mut watchdog = Watchdog::default();
        let mut closing = false;
        let mut cancellations = self.cancellations.permit(peer.ip());

        loop {
            // Drives hyper, and checks the host's quotas whenever hyper has nothing left to do.
            let serving = poll_fn(|cx| {
                activity.bytes_this_poll.store(0, Ordering::Relaxed);
                let poll = connection.as_mut().poll(cx);
                for _ in 0..activity.unreadable.swap(0, Ordering::Relaxed) {
                    self.record_unreadable(peer.ip());
                }
                if poll.is_ready() {
                    return poll;
                }

                if activity.preauth.needs_token() {
                    executor.reap();
                    activity.record_if_idle();
                    activity.charge_memory()?;
                    return Poll::Pending;
                }

                activity.charge_cancelled(&mut cancellations)?;
                // hyper has written all that it could, so the remaining chunks are waiting for the
                // client.
                activity.charge_unread(self.dispatcher.admission(), peer.ip())?;

                if activity.waiting.is_set() {
                    ready!(read_ahead.poll_closed(cx));
                    return Poll::Ready(Err(CloseReason::WaiterHungUp.into()));
                }
                Poll::Pending
            });
            tokio::select! {
                result = serving => {
                    if let Err(error) = result {
                        if error.downcast_ref().is_some_and(hyper::Error::is_parse) {
                            self.counters.record_parse_error();
                        }
                        tracing::debug!(address = %peer, %error, "connection lost");
                    }
                    return;
                }
                () = &mut shutting_down, if !closing => {
                    closing = true;
                    connection.as_mut().graceful_shutdown();
                }
                // Sends GOAWAY. Nothing is waiting for this connection to end, so its streams keep
                // their usual time.
                () = &mut expired => connection.as_mut().graceful_shutdown(),
                () = &mut tick => {
                    executor.reap();
                    // The cancellation quota applies per tick.
                    cancellations = self.cancellations.permit(peer.ip());
                    let ActivityReport { is_idle, is_stalled } = watchdog.check(&activity);
                    if closing && is_idle {
                        return;
                    } else if !closing && is_stalled {
                        tracing::debug!(address = %peer, "connection closed: slow reader");
                        return;
                    } else if is_idle {
                        closing = true;
                        connection.as_mut().graceful_shutdown();
                    }
                }
            }
            let interval = if closing {
                CLOSE_GRACE
            } else {
                self.limits.idle_timeout
            };
            tick.set(sleep(interval));
        }
    }

    #[cold]
    fn record_unreadable(&self, address: IpAddr) {
        self.counters.record_parse_error();
        self.dispatcher.recorder().activity().record_unreadable();
        let now = Duration::from_nanos(self.dispatcher.now().as_ns());
        if let Some(suppressed) = self.unreadable_log.lock().check(now) {
            tracing::warn!(
                %address,
                suppressed,
                "cannot read an HTTP/2 request; if it is Envoy's, set `authority` in the filter's \
                 `envoy_grpc`, because a cluster name such as `outbound|7482||...` is not a valid authority"
            );
        }
    }

    fn builder(&self, executor: StreamExecutor) -> Builder<StreamExecutor> {
        let mut builder = Builder::new(executor);
        builder
            .http1()
            // A client may shut down its sending side after the request and still expect the
            // response.
            .half_close(true)
            // The watchdog notices an unfinished head, without a timer for each request.
            .header_read_timeout(None)
            .max_buf_size(MAX_HEAD_BYTES);
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_header_list_size(u32::try_from(MAX_HEAD_BYTES).expect("a small constant"))
            .max_concurrent_streams(MAX_STREAMS)
            .max_pending_accept_reset_streams(self.limits.max_cancelled)
            .keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
        builder
    }
}

/// Why the node closes a connection that hyper would keep open.
#[derive(Debug, thiserror::Error)]
enum CloseReason {
    #[error("too many cancelled requests")]
    TooManyCancelled,
    #[error("too many unread responses")]
    TooManyUnread,
    #[error("a waiter has hung up")]
    WaiterHungUp,
}

/// The node has too many open requests.
struct NoRoom;

/// Routes the requests of one connection.
struct RequestHandler {
    service: HttpService,
    remote: IpAddr,
    expiry: ConnectionExpiry,
    opened_at: MonoTime,
    dispatcher: Dispatcher,
    streams: Arc<StreamLimiter>,
    counters: Arc<HttpCounters>,
    activity: Arc<Activity>,
}

impl RequestHandler {
    /// Lifts the bounds on a connection without a token, if `request` allows that.
    fn look_for_token(&self, request: &Request<Incoming>) {
        if !self.activity.preauth.needs_token() {
            return;
        }
        // An anonymous caller on the main port has passed any check of client certificates. The probe
        // port makes no such check, so only a token lifts its bounds.
        let caller = self.streams.identify(request, self.remote);
        if caller.is_some_and(|caller| caller.has_credential() || !self.service.is_for_probes()) {
            self.activity.preauth.finish();
        } else {
            self.activity.input.lock().record_request();
        }
    }

    async fn handle(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        _busy: BusyGuard,
    ) -> Result<Response<TrackedBody>, Infallible> {
        if self.activity.busy.load(Ordering::Relaxed) > MAX_STREAMS as usize {
            // Only cancelled requests can exceed the stream limit. hyper drops one when it first
            // yields, so yield before doing any work.
            self.activity.cancelled.fetch_add(1, Ordering::Relaxed);
            yield_now().await;
        }
        request.extensions_mut().insert(RemoteAddress(self.remote));
        let version = request.version();
        let is_check = has_checks_or_descriptors(request.uri().path());
        let admitted = self.admit(&mut request);
        let mut response = if admitted.is_ok() {
            match Contained::new(pin!(self.route(request))).await {
                Ok(response) => response,
                Err(panicked) => ApiError::from(panicked).into_response(),
            }
        } else {
            self.streams.refuse(request.uri().path()).await
        };
        self.activity.waiting.clear();
        // Chromium loses scripts if it gets GOAWAY while it loads a page.
        if self.should_reconnect(is_check) && response.extensions().get::<ConsoleFile>().is_none() {
            if version == Version::HTTP_2 {
                self.activity.expired.notify_one();
            } else {
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(CONNECTION, close);
            }
        }
        self.counters.record_response(&response);
        Ok(response.map(|inner| TrackedBody {
            inner,
            activity: Arc::clone(&self.activity),
            waiting: None,
            _stream: admitted.unwrap_or_default(),
        }))
    }

    /// Counts an HTTP/2 request, and gives any request the extension that it needs to become a waiter.
    fn admit(&self, request: &mut Request<Incoming>) -> Result<Option<StreamPermit>, NoRoom> {
        if request.version() != Version::HTTP_2 {
            let waiting = self.activity.waiting.clone();
            request.extensions_mut().insert(waiting);
            return Ok(None);
        }
        if self.activity.preauth.needs_token() {
            // The connection is charged as a whole.
            return Ok(None);
        }
        let permit = self.streams.admit(request, self.remote).ok_or(NoRoom)?;
        request.extensions_mut().insert(permit.clone());
        Ok(Some(permit))
    }

    fn should_reconnect(&self, is_check: bool) -> bool {
        let is_spent = self.activity.preauth.needs_token()
            && self.activity.input.lock().needs_new_connection();
        // Admins, the console and probes want this very node, above all when it is in trouble.
        let prefers_another_node =
            is_check && self.dispatcher.lifecycle().should_reconnect(self.opened_at);
        is_spent || prefers_another_node || self.expiry.has_passed()
    }

    #[cfg(not(feature = "otlp"))]
    async fn route(&self, request: Request<Incoming>) -> Response {
        self.service.call(request).await
    }

    /// Routes the request, inside a span if it is sampled.
    #[cfg(feature = "otlp")]
    async fn route(&self, request: Request<Incoming>) -> Response {
        use tracing::Instrument as _;
        let method = request.method();
        let path = request.uri().path();
        let span = crate::telemetry::request_span(method, path, request.headers());
        let response = self.service.call(request).instrument(span.clone()).await;
        // An unsigned integer would be exported as a string.
        let status = i64::from(response.status().as_u16());
        span.record("http.response.status_code", status);
        response
    }
}

/// What the requests of one connection are doing.
#[derive(Debug, Default)]
struct Activity {
    preauth: PreAuth,
    /// Live [`BusyGuard`]s.
    busy: AtomicUsize,
    /// Dropped [`BusyGuard`]s.
    completed: AtomicU64,
    /// Requests that were probably cancelled before they started, and are not yet charged to the
    /// host's quota.
    cancelled: AtomicUsize,
    /// Requests that were reset as malformed, and are not yet reported.
    unreadable: AtomicUsize,
    /// Notified by an HTTP/2 request after which the client should reconnect.
    expired: Notify,
    waiting: WaitingFlag,
    bytes_this_poll: AtomicUsize,
    /// Kept up to date only until the connection has shown a token.
    input: Mutex<InputMemory>,
    /// Whether the last write had to wait for the client.
    is_write_blocked: AtomicBool,
    next_chunk_id: AtomicU64,
    /// Response chunks that hyper has not sent yet, oldest first.
    unread: Mutex<BTreeMap<u64, UnreadChunk>>,
}

#[derive(Debug)]
struct UnreadChunk {
    bytes: usize,
    /// Acquired only once the chunk has had to wait for the client.
    permit: Option<QuotaPermit>,
}

impl Activity {
    /// The bytes that may still be read in this poll.
    fn read_budget(&self) -> usize {
        let max = if self.preauth.needs_token() && !self.input.lock().is_http1() {
            MAX_PREAUTH_BYTES_PER_POLL
        } else {
            MAX_BYTES_PER_POLL
        };
        max.saturating_sub(self.bytes_this_poll.load(Ordering::Relaxed))
    }

    fn record_input(&self, input: &[u8]) {
        self.bytes_this_poll
            .fetch_add(input.len(), Ordering::Relaxed);
        if self.preauth.needs_token() {
            self.input.lock().record_input(input);
        }
    }

    /// Call this only when hyper has nothing left to do.
    fn record_if_idle(&self) {
        let is_idle = self.busy.load(Ordering::Relaxed) == 0
            && self.unread.lock().is_empty()
            && !self.is_write_blocked.load(Ordering::Relaxed);
        if is_idle {
            self.input.lock().record_idle();
        }
    }

    /// The most memory that the connection's input, requests and responses can take at present.
    fn max_memory(&self) -> usize {
        let input = self.input.lock().max_bytes();
        let requests = self.busy.load(Ordering::Relaxed) * REQUEST_OVERHEAD_BYTES;
        let responses: usize = self
            .unread
            .lock()
            .values()
            .map(|chunk| chunk.bytes + REQUEST_OVERHEAD_BYTES)
            .sum();
        input + requests + responses
    }

    /// Charges a connection without a token for its memory.
    fn charge_memory(&self) -> Result<(), OverBudget> {
        self.preauth.charge(self.max_memory())
    }

    /// Charges new cancellations to `permit`. Fails if the host has exceeded its quota.
    fn charge_cancelled(&self, permit: &mut QuotaPermit) -> Result<(), CloseReason> {
        let cancelled = self.cancelled.swap(0, Ordering::Relaxed);
        let fits = cancelled == 0 || permit.try_grow(cancelled);
        fits.then_some(()).ok_or(CloseReason::TooManyCancelled)
    }

    /// Charges new unread chunks to the host of `reader`. Fails if it has exceeded its quota.
    fn charge_unread(&self, admission: &Admission, reader: IpAddr) -> Result<(), CloseReason> {
        let mut unread = self.unread.lock();
        for chunk in unread.values_mut().filter(|chunk| chunk.permit.is_none()) {
            let permit = admission.reserve_unread_tcp(reader, chunk.bytes + CHUNK_OVERHEAD_BYTES);
            chunk.permit = Some(permit.ok_or(CloseReason::TooManyUnread)?);
        }
        Ok(())
    }
}

/// Compares a connection's [`Activity`] between ticks.
#[derive(Debug, Default)]
struct Watchdog {
    completed: u64,
    oldest_unread: Option<u64>,
}

struct ActivityReport {
    /// The node has done no work for the connection since the last tick.
    is_idle: bool,
    /// The same chunk has been waiting for the client since the last tick.
    is_stalled: bool,
}

impl Watchdog {
    fn check(&mut self, activity: &Activity) -> ActivityReport {
        let oldest_unread = activity.unread.lock().keys().next().copied();
        let completed = activity.completed.load(Ordering::Relaxed);
        let report = ActivityReport {
            is_idle: completed == self.completed && activity.busy.load(Ordering::Relaxed) == 0,
            is_stalled: oldest_unread.is_some() && oldest_unread == self.oldest_unread,
        };
        *self = Self {
            completed,
            oldest_unread,
        };
        report
    }
}

/// Marks a connection as busy while a request is handled or a body chunk is produced.
struct BusyGuard(Arc<Activity>);

impl BusyGuard {
    fn new(activity: &Arc<Activity>) -> Self {
        activity.busy.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(activity))
    }
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.0.completed.fetch_add(1, Ordering::Relaxed);
        self.0.busy.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Yields after [`MAX_BYTES_PER_POLL`].
///
/// `h2` decodes all available requests before it dispatches the first, and a decoded request can
/// need a hundred times its size on the wire.
struct BudgetedReader<R> {
    inner: Take<R>,
    activity: Arc<Activity>,
}

impl<R: AsyncRead + Unpin> AsyncRead for BudgetedReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let budget = self.activity.read_budget();
        if budget == 0 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.inner.set_limit(budget as u64);
        let before = buffer.filled().len();
        let poll = Pin::new(&mut self.inner).poll_read(cx, buffer);
        self.activity.record_input(&buffer.filled()[before..]);
        poll
    }
}

/// Reports whether output is waiting for the client. A response without a body has no
/// [`TrackedChunk`] that would show this. Also reports the streams that were reset as malformed.
struct TrackedWriter {
    inner: Box<dyn AsyncWrite + Unpin + Send>,
    resets: ResetScanner,
    activity: Arc<Activity>,
}

impl TrackedWriter {
    fn count_resets(&mut self, slices: &[IoSlice<'_>], mut written: usize) {
        for slice in slices {
            let sent = &slice[..written.min(slice.len())];
            written -= sent.len();
            let resets = self.resets.scan(sent);
            self.activity
                .unreadable
                .fetch_add(resets, Ordering::Relaxed);
        }
    }
}

impl AsyncWrite for TrackedWriter {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.inner).poll_write_vectored(cx, slices);
        let is_blocked = &self.activity.is_write_blocked;
        is_blocked.store(poll.is_pending(), Ordering::Relaxed);
        if let Poll::Ready(Ok(written)) = poll {
            self.count_resets(slices, written);
        }
        poll
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// A response body that reports to the connection's [`Activity`].
struct TrackedBody {
    inner: Body,
    activity: Arc<Activity>,
    /// Held while hyper waits for the next chunk, as it does between the messages of a gRPC stream.
    waiting: Option<BusyGuard>,
    _stream: Option<StreamPermit>,
}

impl HttpBody for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let busy = BusyGuard::new(&self.activity);
        let poll = Pin::new(&mut self.inner).poll_frame(cx);
        self.waiting = poll.is_pending().then_some(busy);
        poll.map_ok(|frame| frame.map_data(|bytes| TrackedChunk::wrap(bytes, &self.activity)))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// A response chunk that counts as unread until hyper has sent and dropped it.
struct TrackedChunk {
    bytes: Bytes,
    activity: Arc<Activity>,
    id: u64,
}

impl TrackedChunk {
    fn wrap(bytes: Bytes, activity: &Arc<Activity>) -> Bytes {
        let id = activity.next_chunk_id.fetch_add(1, Ordering::Relaxed);
        let chunk = UnreadChunk {
            bytes: bytes.len(),
            permit: None,
        };
        activity.unread.lock().insert(id, chunk);
        Bytes::from_owner(Self {
            bytes,
            activity: Arc::clone(activity),
            id,
        })
    }
}

impl AsRef<[u8]> for TrackedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for TrackedChunk {
    fn drop(&mut self) {
        self.activity.unread.lock().remove(&self.id);
    }
}

/// Runs the HTTP/2 streams of one connection. They are aborted when the last clone is dropped.
#[derive(Debug, Clone)]
struct StreamExecutor {
    tasks: Arc<Mutex<JoinSet<()>>>,
    activity: Arc<Activity>,
}

impl StreamExecutor {
    /// Frees the tasks that have finished.
    fn reap(&self) {
        let mut tasks = self.tasks.lock();
        while let Some(result) = tasks.try_join_next() {
            log_panic(result);
        }
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        // An aborted task keeps its memory until its turn comes, so it is paid for in advance.
        // Dropping the stream resets it.
        if self.activity.preauth.needs_token() && self.activity.charge_memory().is_err() {
            return;
        }
        self.reap();
        spawn_low_priority(&mut self.tasks.lock(), stream);
    }
}
