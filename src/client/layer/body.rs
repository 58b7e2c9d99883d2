//! The body of a response, which holds its request's concurrency permits until it ends.

use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::{fmt, mem};

use bytes::Bytes;
use http::Response;
use http::header::CONTENT_LENGTH;
use http_body::{Body, Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Either};
use pin_project_lite::pin_project;
use ratelimit_core::api::BoxFuture;

use super::admitted::Admitted;

pub(super) type BoxError = Box<dyn Error + Send + Sync>;

/// The body of a rejection. It has a type of its own, because a service's type of body may be unable
/// to hold a message, as hyper's `Incoming` is.
pub(super) type RejectionBody = UnsyncBoxBody<Bytes, BoxError>;

type NextFrame = Option<Result<Frame<Bytes>, BoxError>>;

pub(super) fn box_body<B>(body: B) -> RejectionBody
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    body.map_err(Into::into).boxed_unsync()
}

pin_project! {
    /// The body of a response from [`RateLimitLayer`](crate::RateLimitLayer): that of the inner
    /// service, or that of a rejection.
    ///
    /// It releases the request's concurrency permits before it yields its last frame, so that the
    /// caller's next request finds them free. That frame waits one round trip, or in an outage up
    /// to the client's timeout. If the body is dropped earlier, as when the caller hangs up, a
    /// `Client` releases the permits in the background, and an in-memory `Limiter` at once.
    ///
    /// If the application still has a clone of the request's [`Admitted`](crate::Admitted), the
    /// permits are held until that is dropped.
    pub struct ResponseBody<B> {
        #[pin]
        inner: Either<B, RejectionBody>,
        permits: Permits,
    }
}

enum Permits {
    None,
    Held {
        admitted: Admitted,
        /// What is left of `Content-Length`. A server stops polling once it has sent that much.
        bytes_left: Option<u64>,
    },
    Releasing {
        release: BoxFuture<'static, ()>,
        last: NextFrame,
    },
}

impl<B> ResponseBody<B> {
    /// Wraps the body of a request that holds no permits.
    pub(super) const fn new(inner: B) -> Self {
        Self {
            inner: Either::Left(inner),
            permits: Permits::None,
        }
    }

    pub(super) const fn of_rejection(body: RejectionBody) -> Self {
        Self {
            inner: Either::Right(body),
            permits: Permits::None,
        }
    }
}

impl<B: Body> ResponseBody<B> {
    /// Gives the request's permits to the body, or releases them if no body will be sent.
    pub(super) async fn hold(
        response: Response<B>,
        admitted: Admitted,
        is_head_request: bool,
    ) -> Response<Self> {
        if !admitted.holds_permit() {
            return response.map(Self::new);
        }

        let length = response.headers().get(CONTENT_LENGTH);
        let bytes_left = length.and_then(|value| value.to_str().ok()?.parse().ok());
        if is_head_request || bytes_left == Some(0) || response.body().is_end_stream() {
            admitted.release().await;
            return response.map(Self::new);
        }
        response.map(|inner| Self {
            inner: Either::Left(inner),
            permits: Permits::Held {
                admitted,
                bytes_left,
            },
        })
    }
}

impl<B: Body<Data = Bytes, Error: Into<BoxError>>> Body for ResponseBody<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<NextFrame> {
        let mut this = self.project();
        if let Permits::Held { bytes_left, .. } = this.permits {
            let next = ready!(this.inner.as_mut().poll_frame(cx));
            // Trailers and errors end a body too.
            if let Some(length) = data_length(next.as_ref()) {
                *bytes_left = bytes_left.map(|left| left.saturating_sub(length));
                if *bytes_left != Some(0) && !this.inner.is_end_stream() {
                    return Poll::Ready(next);
                }
            }
            this.permits.start_release(next);
        }

        let Permits::Releasing { release, last } = this.permits else {
            return this.inner.poll_frame(cx);
        };
        ready!(release.as_mut().poll(cx));
        let last = last.take();
        *this.permits = Permits::None;
        Poll::Ready(last)
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.permits, Permits::None) && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match self.permits {
            Permits::Releasing { .. } => SizeHint::new(),
            Permits::None | Permits::Held { .. } => self.inner.size_hint(),
        }
    }
}

impl Permits {
    fn start_release(&mut self, last: NextFrame) {
        let Self::Held { admitted, .. } = mem::replace(self, Self::None) else {
            unreachable!("only held permits are released");
        };
        let release = Box::pin(admitted.release());
        *self = Self::Releasing { release, last };
    }
}

/// Returns `None` unless `frame` is data.
fn data_length(frame: Option<&Result<Frame<Bytes>, BoxError>>) -> Option<u64> {
    let data = frame?.as_ref().ok()?.data_ref()?;
    Some(data.len() as u64)
}

/// Some outer layers need this for responses of their own, such as one to a CORS preflight.
impl<B: Default> Default for ResponseBody<B> {
    fn default() -> Self {
        Self::new(B::default())
    }
}

impl<B> fmt::Debug for ResponseBody<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResponseBody").finish_non_exhaustive()
    }
}
