//! QUIC transport parameters: timeouts, flow-control windows and packet sizes.

use std::time::Duration;

use quinn::{AckFrequencyConfig, MtuDiscoveryConfig, TransportConfig, VarInt};
use ratelimit_core::protocol::MAX_MTU;

/// Clients send three keep-alives per idle timeout, so only dead or unreachable ones time out.
const IDLE_TIMEOUT_MS: u32 = 30_000;
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Between nodes the timeout is shorter, so that transfers and replication notice a lost
/// connection soon.
const PEER_IDLE_TIMEOUT_MS: u32 = 5_000;
const PEER_KEEP_ALIVE: Duration = Duration::from_secs(1);

const _: () = assert!(
    3 * KEEP_ALIVE.as_millis() <= IDLE_TIMEOUT_MS as u128
        && 3 * PEER_KEEP_ALIVE.as_millis() <= PEER_IDLE_TIMEOUT_MS as u128,
    "G15: a lost keep-alive ends no connection"
);

/// The flow-control window between nodes: two seconds of a hand-off at 4 MiB/s, so that a round
/// trip of 50 ms does not slow it down.
const PEER_WINDOW_BYTES: u32 = 8 * 1024 * 1024;

/// Holds a few rounds of gossip. Datagrams beyond it are dropped, which gossip and pings tolerate.
const DATAGRAM_BUFFER_BYTES: usize = 16 * 1024;

/// Concurrent streams per connection. The client library uses one for requests and one for routes;
/// an admin connection uses one per command.
const MAX_STREAMS: u32 = 16;

/// Fits four of the largest frames, so that a large batch never waits for a window update.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;

pub(super) const CONNECTION_WINDOW_BYTES: u32 = 512 * 1024;

/// The limit on unacknowledged outgoing data. With [`CONNECTION_WINDOW_BYTES`] it bounds a
/// connection's memory. At a round trip of 50 ms it still allows over 100,000 responses per second.
const SEND_WINDOW_BYTES: u64 = 256 * 1024;

/// The IPv6 and UDP headers. What quinn calls an MTU is the UDP payload, which excludes them.
const HEADER_BYTES: u16 = 48;

/// The size that every QUIC path must support. Larger sizes are probed for, so that no path
/// silently drops the handshake.
const INITIAL_PAYLOAD_BYTES: u16 = 1200;

/// Ethernet minus headers. Client traffic gains nothing from more: with 50 connections and 16
/// checks in flight on each, 8900-byte packets made no measurable difference.
const MAX_CLIENT_PAYLOAD_BYTES: u16 = 1500 - HEADER_BYTES;

/// Jumbo frames minus headers, as on loopback and in many data centres. It applies to connections
/// that a node opens to its peers, which mostly carry replication. Under full load with three
/// replicas and batches of 64, it saves a fifth of the packets.
pub(super) const MAX_PEER_PAYLOAD_BYTES: u16 = MAX_MTU - HEADER_BYTES;

/// With this estimate, a handshake is retransmitted after 0.3, 0.9 and 2.1 s. With QUIC's default
/// of 333 ms, a node that restarts within a second would be found up to two seconds late.
const INITIAL_RTT: Duration = Duration::from_millis(100);

/// How many packets may arrive before a separate ACK is sent; QUIC's default is 1.
///
/// Responses carry ACKs anyway. With pipelined requests, the default made up to two in five of a
/// node's packets pure ACKs. Reordering is still acknowledged immediately, and the rest within 25
/// ms.
const ACK_THRESHOLD: u32 = 10;

/// How packets are sent, for networks on which the defaults lose them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UdpOptions {
    /// See `ClientBuilder::disable_gso`.
    pub disable_gso: bool,
    /// See `ClientBuilder::max_mtu`.
    pub max_mtu: u16,
}

impl Default for UdpOptions {
    fn default() -> Self {
        Self {
            disable_gso: false,
            max_mtu: MAX_MTU,
        }
    }
}

impl UdpOptions {
    /// Probes for payloads of up to `useful_bytes`, as far as `max_mtu` allows.
    fn mtu_discovery(self, useful_bytes: u16) -> MtuDiscoveryConfig {
        let allowed_bytes = self.max_mtu.saturating_sub(HEADER_BYTES);
        let mut config = MtuDiscoveryConfig::default();
        config.upper_bound(useful_bytes.min(allowed_bytes));
        config
    }
}

/// The parameters for accepted connections, and the basis for outgoing ones.
pub(super) fn base_transport(udp: UdpOptions) -> TransportConfig {
    let mut ack_frequency = AckFrequencyConfig::default();
    ack_frequency.ack_eliciting_threshold(VarInt::from_u32(ACK_THRESHOLD));
    let mut config = TransportConfig::default();
    config
        .initial_rtt(INITIAL_RTT)
        .ack_frequency_config(Some(ack_frequency))
        .max_concurrent_bidi_streams(VarInt::from_u32(MAX_STREAMS))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
        .datagram_send_buffer_size(DATAGRAM_BUFFER_BYTES)
        .max_idle_timeout(Some(VarInt::from_u32(IDLE_TIMEOUT_MS).into()))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES))
        .send_window(SEND_WINDOW_BYTES)
        .initial_mtu(INITIAL_PAYLOAD_BYTES)
        .enable_segmentation_offload(!udp.disable_gso)
        .mtu_discovery_config(Some(udp.mtu_discovery(MAX_CLIENT_PAYLOAD_BYTES)));
    config
}

/// The parameters for a client's connections.
pub(super) fn client_transport(udp: UdpOptions) -> TransportConfig {
    let mut config = base_transport(udp);
    config
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .keep_alive_interval(Some(KEEP_ALIVE));
    config
}

/// The parameters for connections that a node opens to its peers. The shorter idle timeout applies
/// to both ends.
pub(super) fn peer_transport(udp: UdpOptions) -> TransportConfig {
    let mut config = client_transport(udp);
    config
        .max_idle_timeout(Some(VarInt::from_u32(PEER_IDLE_TIMEOUT_MS).into()))
        .stream_receive_window(VarInt::from_u32(PEER_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(PEER_WINDOW_BYTES))
        .send_window(u64::from(PEER_WINDOW_BYTES))
        .mtu_discovery_config(Some(udp.mtu_discovery(MAX_PEER_PAYLOAD_BYTES)))
        .keep_alive_interval(Some(PEER_KEEP_ALIVE));
    config
}

/// The parameters for control connections. Every pair of nodes has one, and most are quiet, so they
/// have a client's rare keep-alives.
pub(super) fn control_transport(udp: UdpOptions) -> TransportConfig {
    let mut config = peer_transport(udp);
    config
        .max_idle_timeout(Some(VarInt::from_u32(IDLE_TIMEOUT_MS).into()))
        .keep_alive_interval(Some(KEEP_ALIVE));
    config
}

/// Raises the send window of a connection accepted from a peer, to match the peer's receive window.
pub fn use_peer_send_window(connection: &quinn::Connection) {
    connection.set_send_window(u64::from(PEER_WINDOW_BYTES));
}
