//! The process's logger, and its exporter of traces.

mod journal;
mod logging;
mod printable;
#[cfg(feature = "otlp")]
mod traces;
mod writer;

pub(crate) use self::logging::{init, init_with_traces, print_fatal_error};
#[cfg(feature = "otlp")]
pub(crate) use self::traces::request_span;
pub(crate) use self::writer::flush;
