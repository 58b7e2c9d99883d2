//! A UDP relay in front of a node, which can drop packets per peer and direction.
//!
//! Each node listens on its own loopback address and advertises that of its relay. The relay
//! distinguishes peers by their source address.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

const MAX_PACKET_BYTES: usize = 65_536;

/// How often the relay's threads check whether they should exit.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A sender's socket is closed after this many polls (a minute) without a packet from the node.
const MAX_IDLE_POLLS: u32 = 1200;

/// A running relay. It stops on drop.
#[derive(Debug)]
pub(crate) struct Relay {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    front: UdpSocket,
    upstream: SocketAddr,
    cuts: Mutex<Vec<Cut>>,
    links: Mutex<HashMap<SocketAddr, Arc<UdpSocket>>>,
    stopped: AtomicBool,
}

/// Packets to drop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cut {
    /// Packets from this address to the node.
    From(IpAddr),
    /// Packets from the node to this address.
    To(IpAddr),
    /// All packets.
    All,
}

impl Cut {
    /// All packets between the node and `peer`.
    pub(crate) const fn both_ways(peer: IpAddr) -> [Self; 2] {
        [Self::From(peer), Self::To(peer)]
    }
}

impl Relay {
    /// Starts a relay on a free port of `ip` for the node at `upstream`.
    pub(crate) fn bind(ip: IpAddr, upstream: SocketAddr) -> Self {
        let front = UdpSocket::bind((ip, 0)).unwrap();
        front.set_read_timeout(Some(POLL_INTERVAL)).unwrap();
        let shared = Arc::new(Shared {
            front,
            upstream,
            cuts: Mutex::default(),
            links: Mutex::default(),
            stopped: AtomicBool::new(false),
        });
        let inward = Arc::clone(&shared);
        std::thread::spawn(move || inward.forward_inbound());
        Self { shared }
    }

    /// The address that peers and clients connect to.
    pub(crate) fn address(&self) -> SocketAddr {
        self.shared.front.local_addr().unwrap()
    }

    /// Replaces the set of packets to drop.
    pub(crate) fn cut(&self, cuts: &[Cut]) {
        *self.shared.cuts.lock() = cuts.to_vec();
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.shared.stopped.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    /// Forwards packets to the node. Each sender gets its own socket, on which the node replies.
    fn forward_inbound(self: &Arc<Self>) {
        let mut packet = vec![0; MAX_PACKET_BYTES];
        while !self.is_stopped() {
            let Ok((length, sender)) = self.front.recv_from(&mut packet) else {
                continue;
            };
            if self.is_cut(Cut::From(sender.ip())) {
                continue;
            }
            let link = self.link(sender);
            // A failed send is just packet loss.
            link.send(&packet[..length]).ok();
        }
    }

    /// Returns the socket that carries `sender`'s packets to the node, and opens it if necessary.
    fn link(self: &Arc<Self>, sender: SocketAddr) -> Arc<UdpSocket> {
        let mut links = self.links.lock();
        let link = links.entry(sender).or_insert_with(|| {
            let link = UdpSocket::bind((self.upstream.ip(), 0)).unwrap();
            link.connect(self.upstream).unwrap();
            link.set_read_timeout(Some(POLL_INTERVAL)).unwrap();
            let link = Arc::new(link);

            let outward = Arc::clone(self);
            let socket = Arc::clone(&link);
            std::thread::spawn(move || outward.forward_outbound(&socket, sender));
            link
        });
        Arc::clone(link)
    }

    fn forward_outbound(&self, link: &UdpSocket, sender: SocketAddr) {
        let mut packet = vec![0; MAX_PACKET_BYTES];
        let mut idle_polls = 0;
        while !self.is_stopped() && idle_polls < MAX_IDLE_POLLS {
            let Ok(length) = link.recv(&mut packet) else {
                idle_polls += 1;
                continue;
            };
            idle_polls = 0;
            if !self.is_cut(Cut::To(sender.ip())) {
                self.front.send_to(&packet[..length], sender).ok();
            }
        }
        self.links.lock().remove(&sender);
    }

    fn is_cut(&self, cut: Cut) -> bool {
        let cuts = self.cuts.lock();
        cuts.contains(&cut) || cuts.contains(&Cut::All)
    }

    fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }
}
