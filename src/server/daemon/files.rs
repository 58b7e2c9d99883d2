//! The file descriptor budget. Every TCP connection takes one, and a node stops if storage cannot
//! open a file.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors for everything else: up to 256 SST files, files being written, QUIC sockets
/// and system libraries.
const RESERVED: u64 = 448;

/// Raises the open-file limit to its hard limit, and returns how many TCP connections that allows.
pub(crate) fn max_tcp_connections() -> usize {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    let files = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(_) => limit.current,
    };
    let connections = files.unwrap_or(u64::MAX).saturating_sub(RESERVED).max(1);
    usize::try_from(connections).unwrap_or(usize::MAX)
}
