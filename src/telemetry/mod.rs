//! Logging, tracing and the primitives behind metrics.
//!
//! Only the log throttle is part of the client-only build. The metrics endpoint is in
//! `server::http`.

#[cfg(feature = "server")]
mod histogram;
#[cfg(feature = "server")]
mod logging;
mod throttle;
#[cfg(feature = "otlp")]
mod traces;
#[cfg(feature = "server")]
mod writer;

#[cfg(feature = "server")]
pub(crate) use self::histogram::{
    BUCKET_BOUNDS_US, Histogram, HistogramSnapshot, STRIPES, StripedHistogram, thread_stripe,
};
#[cfg(feature = "server")]
pub use self::logging::{LogError, LogFormat, TraceGuard, check_level, init, init_with_traces};
pub(crate) use self::throttle::LogThrottle;
#[cfg(feature = "server")]
pub(crate) use self::throttle::NodeLogThrottle;
#[cfg(feature = "otlp")]
pub(crate) use self::traces::request_span;
#[cfg(feature = "server")]
pub use self::writer::flush;
