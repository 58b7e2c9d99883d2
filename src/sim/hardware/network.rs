//! A UDP network that delays, loses, duplicates and reorders packets.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use rand::{random_bool, random_range};

use crate::recorder;
use crate::time::{Millis, now};

/// Packets beyond this many are dropped, as by a full socket buffer.
const MAX_QUEUED_PACKETS: usize = 2048;

const FIRST_EPHEMERAL_PORT: u16 = 32768;

/// Identifies a machine. The clients run on machine 0.
pub(crate) type MachineId = u8;

pub(crate) const fn ip(machine: MachineId) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 0, 0, machine))
}

pub(crate) const fn machine_at(address: SocketAddr) -> MachineId {
    match address.ip() {
        IpAddr::V4(ip) => ip.octets()[3],
        IpAddr::V6(_) => MachineId::MAX,
    }
}

/// The behaviour of every link. The default is a perfect network.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LinkQuality {
    /// The one-way delay. A round trip takes 1 ms more than twice this, because machines take
    /// turns.
    pub(crate) latency: Millis,
    /// The maximum of a further random delay, which reorders packets.
    pub(crate) jitter: Millis,
    pub(crate) loss: f64,
    pub(crate) duplication: f64,
}

/// The share of one machine's packets that are lost, as with a bad cable.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct MachineLoss {
    pub(crate) sent: f64,
    pub(crate) received: f64,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Network(Arc<Mutex<NetworkState>>);

#[derive(Debug, Default)]
struct NetworkState {
    quality: LinkQuality,
    /// The further one-way delay between machines in different zones.
    zone_latency: Millis,
    /// The machines that are in a zone.
    zones: BTreeMap<MachineId, u8>,
    /// The directed links that drop all packets.
    cut: BTreeSet<(MachineId, MachineId)>,
    /// The further loss of the packets that a machine sends or receives.
    machine_loss: BTreeMap<MachineId, MachineLoss>,
    /// The further loss on directed links.
    link_loss: BTreeMap<(MachineId, MachineId), f64>,
    /// The earliest time at which a machine's next packet leaves.
    held_until: BTreeMap<MachineId, Millis>,
    /// By destination, arrival time and order of sending.
    in_flight: BTreeMap<(MachineId, Millis, u64), Packet>,
    packets_sent: u64,
    /// By sender and receiver.
    packet_counts: BTreeMap<(MachineId, MachineId), u64>,
    sockets_bound: u16,
    inboxes: BTreeMap<SocketAddr, Inbox>,
}

#[derive(Debug)]
struct Packet {
    from: SocketAddr,
    to: SocketAddr,
    payload: Vec<u8>,
}

#[derive(Debug, Default)]
struct Inbox {
    packets: VecDeque<Packet>,
    /// The endpoint of a node that has waited for a cluster may linger beside the next one.
    readers: Vec<Waker>,
}

impl Network {
    pub(crate) fn set_quality(&self, quality: LinkQuality) {
        self.0.lock().quality = quality;
    }

    /// Puts machines into zones, between which packets take `latency` longer.
    pub(crate) fn set_zones(&self, zones: BTreeMap<MachineId, u8>, latency: Millis) {
        let mut state = self.0.lock();
        state.zones = zones;
        state.zone_latency = latency;
    }

    pub(crate) fn set_machine_loss(&self, machine: MachineId, loss: MachineLoss) {
        self.0.lock().machine_loss.insert(machine, loss);
    }

    /// Drops a share of the packets between two machines, in both directions.
    pub(crate) fn set_link_loss(&self, one: MachineId, other: MachineId, loss: f64) {
        let links = [((one, other), loss), ((other, one), loss)];
        self.0.lock().link_loss.extend(links);
    }

    /// Keeps the further packets of `machine` from leaving before `time`.
    pub(crate) fn hold_until(&self, machine: MachineId, time: Millis) {
        self.0.lock().held_until.insert(machine, time);
    }

    /// Drops all further packets from one machine to another.
    pub(crate) fn cut(&self, from: MachineId, to: MachineId) {
        self.0.lock().cut.insert((from, to));
    }

    /// Undoes [`Self::cut`].
    pub(crate) fn reconnect(&self, from: MachineId, to: MachineId) {
        self.0.lock().cut.remove(&(from, to));
    }

    /// How many packets each machine has sent to each other one since the last call.
    pub(crate) fn take_packet_counts(&self) -> BTreeMap<(MachineId, MachineId), u64> {
        std::mem::take(&mut self.0.lock().packet_counts)
    }

    /// Binds a socket. Port 0 picks a free port.
    pub(crate) fn bind(
        &self,
        machine: MachineId,
        port: u16,
    ) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let mut state = self.0.lock();
        let mut address = SocketAddr::new(ip(machine), port);
        if port == 0 {
            state.sockets_bound = state.sockets_bound.wrapping_add(1);
            address.set_port(FIRST_EPHEMERAL_PORT | state.sockets_bound);
        }
        if state.inboxes.contains_key(&address) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        state.inboxes.insert(address, Inbox::default());
        let network = self.clone();
        Ok(Arc::new(Socket { network, address }))
    }

    /// Closes the sockets of a process that has died. They send nothing from now on.
    pub(crate) fn close_sockets(&self, machine: MachineId) {
        let inboxes = &mut self.0.lock().inboxes;
        inboxes.retain(|address, _| machine_at(*address) != machine);
    }

    /// Moves the packets that have arrived at `machine` into its sockets, and counts them.
    pub(crate) fn deliver(&self, machine: MachineId) -> u64 {
        let mut delivered = 0;
        let mut readers = Vec::new();
        let mut guard = self.0.lock();
        let state = &mut *guard;
        let arrived = (machine, 0, 0)..(machine, now() + 1, 0);
        while let Some((&key, _)) = state.in_flight.range(arrived.clone()).next() {
            let packet = state.in_flight.remove(&key).expect("it was just found");
            if let Some(inbox) = state.inboxes.get_mut(&packet.to)
                && inbox.packets.len() < MAX_QUEUED_PACKETS
            {
                inbox.packets.push_back(packet);
                delivered += 1;
                readers.append(&mut inbox.readers);
            }
        }
        drop(guard);
        readers.into_iter().for_each(Waker::wake);
        delivered
    }
}

impl NetworkState {
    fn send(&mut self, from: SocketAddr, to: SocketAddr, payload: &[u8]) {
        let link = (machine_at(from), machine_at(to));
        if !self.inboxes.contains_key(&from) || self.cut.contains(&link) {
            return;
        }
        recorder::add_to_fingerprint((from, to, payload.len()));
        *self.packet_counts.entry(link).or_default() += 1;
        let quality = self.quality;
        let sender = self.machine_loss.get(&link.0);
        let receiver = self.machine_loss.get(&link.1);
        if random_bool(quality.loss)
            || self
                .link_loss
                .get(&link)
                .is_some_and(|&loss| random_bool(loss))
            || sender.is_some_and(|loss| random_bool(loss.sent))
            || receiver.is_some_and(|loss| random_bool(loss.received))
        {
            recorder::count("packet: lost");
            return;
        }

        let mut copies = 1;
        if random_bool(quality.duplication) {
            recorder::count("packet: duplicated");
            copies = 2;
        }

        let mut latency = quality.latency;
        if self.zones.get(&link.0) != self.zones.get(&link.1) {
            latency += self.zone_latency;
        }
        let held_until = self.held_until.get(&link.0).copied();
        let departure = now().max(held_until.unwrap_or(0));
        for _ in 0..copies {
            let arrival = departure + latency + random_range(0..=quality.jitter);
            let payload = payload.to_vec();
            self.packets_sent += 1;
            let key = (machine_at(to), arrival, self.packets_sent);
            self.in_flight.insert(key, Packet { from, to, payload });
        }
    }
}

struct Socket {
    network: Network,
    address: SocketAddr,
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let mut network = self.network.0.lock();
        network.send(self.address, transmit.destination, transmit.contents);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut network = self.network.0.lock();
        let Some(inbox) = network.inboxes.get_mut(&self.address) else {
            return Poll::Pending;
        };
        let Some(packet) = inbox.packets.pop_front() else {
            inbox.readers.retain(|reader| !reader.will_wake(cx.waker()));
            inbox.readers.push(cx.waker().clone());
            return Poll::Pending;
        };
        let len = packet.payload.len().min(buffers[0].len());
        buffers[0][..len].copy_from_slice(&packet.payload[..len]);
        meta[0].addr = packet.from;
        meta[0].len = len;
        meta[0].stride = len;
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.network.0.lock().inboxes.remove(&self.address);
    }
}

impl std::fmt::Debug for Socket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.address.fmt(f)
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
