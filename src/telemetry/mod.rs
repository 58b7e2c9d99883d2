//! WHAT LOGS SHOW: the log format and level of the process, and what may stand in a line. Metrics are
//! told by the HTTP edge; what several rooms count with is here.

mod histogram;
mod logging;
mod redact;
mod threads;
mod throttle;
#[cfg(feature = "otlp")]
mod traces;
mod writer;

pub(crate) use histogram::{BUCKET_BOUNDS_US, Histogram, HistogramSnapshot, StripedHistogram};
pub use logging::{LogError, LogFormat, TraceGuard, check_level, init, init_with_traces};
pub use redact::{Redacted, redacted};
pub(crate) use threads::join_threads;
pub(crate) use throttle::NodeLogThrottle;
#[cfg(feature = "otlp")]
pub(crate) use traces::request_span;
pub use writer::flush;
