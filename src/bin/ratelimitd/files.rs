//! How many files the process may have open: a connection over TCP is one, and what the storage cannot
//! open stops the node.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Kept by each node for all else: at most 256 tables that the storage reads, what it writes, sockets of QUIC, and
/// what the system's libraries open.
const RESERVED: u64 = 448;

/// Has the system allow the process as many open files as it ever may, and returns for how many
/// connections over TCP that leaves room in each of its `nodes`.
pub(crate) fn max_tcp_connections(nodes: u16) -> usize {
    let found = getrlimit(Resource::Nofile);
    let most = Rlimit {
        current: found.maximum,
        maximum: found.maximum,
    };
    let files = match setrlimit(Resource::Nofile, most) {
        Ok(()) => found.maximum,
        Err(_) => found.current,
    };
    let each = files.unwrap_or(u64::MAX) / u64::from(nodes.max(1));
    let room = each.saturating_sub(RESERVED).max(1);
    usize::try_from(room).unwrap_or(usize::MAX)
}
