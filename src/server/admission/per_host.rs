//! Fair sharing of node-wide limits between remote hosts.
//!
//! An idle connection, an unfinished request or an unread response holds its resources until it
//! times out, so a single host could otherwise exhaust any limit.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use ratelimit_core::protocol::client::CallerId;
use ratelimit_core::runtime::containment::Mutex;
use tokio::sync::oneshot;

/// Identifies a host by its IPv4 address or its IPv6 /64, since one host may use any address in its
/// /64.
fn host_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => {
            let network_mask = u128::MAX << 64;
            Ipv6Addr::from_bits(address.to_bits() & network_mask).into()
        }
    }
}

/// Returns the id under which all nodes count the waiters of the host with this `address`.
pub(crate) fn caller_of(address: IpAddr) -> CallerId {
    // The two kinds do not collide, because no routable IPv6 network starts with 32 zeros.
    match host_of(address) {
        IpAddr::V4(address) => CallerId(address.to_bits().into()),
        IpAddr::V6(network) => CallerId((network.to_bits() >> 64) as u64),
    }
}

/// Limits the number of connections or handshakes.
///
/// At the limit, the host with the most connections sheds its oldest to make room for a new one,
/// provided that this makes the shares more equal. Suppose that the limit is 5. If hosts A and B
/// have 4 and 1 connections, a new one from B replaces A's oldest. If they have 3 and 2, it is
/// rejected. Always shedding the oldest would livelock when many clients reconnect at once.
#[derive(Debug, Default)]
pub(crate) struct ConnectionLimiter(Arc<Mutex<Connections>>);

/// A host and a sequence number, so that a host's connections sort oldest first.
type ConnectionId = (IpAddr, u64);

#[derive(Debug, Default)]
struct Connections {
    /// Dropping a sender notifies the holder of the permit that it was shed.
    open: BTreeMap<ConnectionId, oneshot::Sender<()>>,
    count_by_host: BTreeMap<IpAddr, usize>,
    /// An index of `count_by_host`, to find the host with the most connections without a scan.
    hosts_by_count: BTreeSet<(usize, IpAddr)>,
    next_sequence: u64,
}

/// Counts towards a [`ConnectionLimiter`] until it is dropped or shed.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    connections: Arc<Mutex<Connections>>,
    id: ConnectionId,
    shed_signal: oneshot::Receiver<()>,
}

impl ConnectionLimiter {
    pub(crate) fn count(&self) -> usize {
        self.0.lock().open.len()
    }

    /// Returns `None` if `max` permits are held and none can be shed.
    pub(crate) fn try_acquire(&self, from: IpAddr, max: usize) -> Option<ConnectionPermit> {
        let host = host_of(from);
        let mut connections = self.0.lock();
        if connections.open.len() >= max {
            let victim = connections.connection_to_shed(host)?;
            connections.remove(victim);
        }
        let (sender, shed_signal) = oneshot::channel();
        Some(ConnectionPermit {
            connections: Arc::clone(&self.0),
            id: connections.insert(host, sender),
            shed_signal,
        })
    }
}

impl Connections {
    fn connection_to_shed(&self, new_host: IpAddr) -> Option<ConnectionId> {
        let &(most, host) = self.hosts_by_count.last()?;
        if most <= self.count_of(new_host) + 1 {
            return None;
        }
        self.open.range((host, 0)..).next().map(|(id, _)| *id)
    }

    fn insert(&mut self, host: IpAddr, shed_signal: oneshot::Sender<()>) -> ConnectionId {
        let id = (host, self.next_sequence);
        self.next_sequence += 1;
        self.open.insert(id, shed_signal);
        self.set_count(host, self.count_of(host) + 1);
        id
    }

    /// Does nothing if the connection was already shed.
    fn remove(&mut self, id: ConnectionId) {
        let (host, _) = id;
        if self.open.remove(&id).is_some() {
            self.set_count(host, self.count_of(host) - 1);
        }
    }

    fn count_of(&self, host: IpAddr) -> usize {
        self.count_by_host.get(&host).copied().unwrap_or(0)
    }

    fn set_count(&mut self, host: IpAddr, count: usize) {
        if let Some(previous) = self.count_by_host.remove(&host) {
            self.hosts_by_count.remove(&(previous, host));
        }
        if count > 0 {
            self.count_by_host.insert(host, count);
            self.hosts_by_count.insert((count, host));
        }
    }
}

impl ConnectionPermit {
    /// Resolves when the permit is shed in favour of another host. Cancel safe.
    pub(crate) async fn wait_until_shed(&mut self) {
        // Nothing is ever sent: shedding drops the sender.
        drop((&mut self.shed_signal).await);
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.connections.lock().remove(self.id);
    }
}

/// A budget, such as buffered bytes, of which no host may hold more than remains free.
///
/// A single host therefore gets at most half, and however many hosts take their share, some is left
/// for the next.
#[derive(Debug)]
pub(crate) struct PerHostQuota(Arc<Mutex<Usage>>);

#[derive(Debug)]
struct Usage {
    free: usize,
    by_caller: BTreeMap<CallerId, usize>,
}

/// Part of a [`PerHostQuota`], released on drop.
#[derive(Debug)]
pub(crate) struct QuotaPermit {
    usage: Arc<Mutex<Usage>>,
    caller: CallerId,
    amount: usize,
}

impl PerHostQuota {
    pub(crate) fn new(capacity: usize) -> Self {
        Self(Arc::new(Mutex::new(Usage {
            free: capacity,
            by_caller: BTreeMap::new(),
        })))
    }

    /// Returns an empty permit for the host of `address`.
    pub(crate) fn permit(&self, address: IpAddr) -> QuotaPermit {
        self.permit_for(caller_of(address))
    }

    /// Returns a permit for `amount`, or `None` if the host of `address` would exceed its share.
    pub(crate) fn try_acquire(&self, address: IpAddr, amount: usize) -> Option<QuotaPermit> {
        let mut permit = self.permit(address);
        permit.try_grow(amount).then_some(permit)
    }

    /// Returns an empty permit for `caller`. A token gets the share of one host.
    pub(crate) fn permit_for(&self, caller: CallerId) -> QuotaPermit {
        QuotaPermit {
            usage: Arc::clone(&self.0),
            caller,
            amount: 0,
        }
    }
}

impl QuotaPermit {
    pub(crate) const fn amount(&self) -> usize {
        self.amount
    }

    /// Adds `amount` to the permit. Returns `false`, and adds nothing, if the host would exceed its
    /// share.
    pub(crate) fn try_grow(&mut self, amount: usize) -> bool {
        let mut usage = self.usage.lock();
        let Some(free) = usage.free.checked_sub(amount) else {
            return false;
        };
        let held = usage.by_caller.get(&self.caller).copied().unwrap_or(0) + amount;
        if held > free {
            return false;
        }
        usage.free = free;
        usage.by_caller.insert(self.caller, held);
        self.amount += amount;
        true
    }

    /// Empties the permit.
    pub(crate) fn release(&mut self) {
        self.shrink_to(0);
    }

    /// Gives back what the permit holds beyond `max`.
    pub(crate) fn shrink_to(&mut self, max: usize) {
        let amount = self.amount.saturating_sub(max);
        self.amount -= amount;
        let mut usage = self.usage.lock();
        usage.free += amount;
        let held = usage.by_caller.remove(&self.caller).unwrap_or(0) - amount;
        if held > 0 {
            usage.by_caller.insert(self.caller, held);
        }
    }
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        self.release();
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    /// Connects once per letter of `hosts`, with a limit of four. In `expected`, a dash marks a
    /// connection that was rejected or shed.
    #[track_caller]
    fn assert_survivors(hosts: &str, expected: &str) {
        let limiter = ConnectionLimiter::default();
        let acquire = |host| limiter.try_acquire(Ipv4Addr::new(10, 0, 0, host).into(), 4);
        let mut permits: Vec<_> = hosts.bytes().map(|host| (host, acquire(host))).collect();
        let survivors = permits.iter_mut().map(|(host, permit)| {
            match permit.as_mut().map(|permit| permit.shed_signal.try_recv()) {
                Some(Err(TryRecvError::Empty)) => char::from(*host),
                _ => '-',
            }
        });
        assert_eq!(survivors.collect::<String>(), expected, "{hosts}");
        assert_eq!(limiter.count(), 4);
        drop(permits);
        assert_eq!(limiter.count(), 0);
        assert!(limiter.0.lock().hosts_by_count.is_empty());
    }

    #[test]
    fn oldest_connection_of_the_largest_host_is_shed() {
        assert_survivors("aaaab", "-aaab");
        assert_survivors("aaaabb", "--aabb");
        assert_survivors("baaac", "b-aac");
    }

    #[test]
    fn hosts_with_equal_shares_do_not_shed_each_other() {
        assert_survivors("aaaaaa", "aaaa--");
        assert_survivors("abcdef", "abcd--");
        assert_survivors("aaaabbb", "--aabb-");
    }

    #[test]
    fn addresses_of_one_host_count_together() {
        let host = |address: &str| host_of(address.parse().unwrap());
        assert_eq!(host("2001:db8::1"), host("2001:db8::2:0:0:1"));
        assert_ne!(host("2001:db8::1"), host("2001:db8:0:1::1"));
        assert_eq!(host("::ffff:10.0.0.1"), host("10.0.0.1"));
        assert_ne!(host("::ffff:10.0.0.1"), host("::ffff:10.0.0.2"));
    }

    #[test]
    fn host_holds_no_more_of_a_quota_than_remains_free() {
        let quota = PerHostQuota::new(100);
        let permit = |host| quota.permit(Ipv4Addr::new(10, 0, 0, host).into());
        let mut first = permit(1);
        let mut second = permit(1);
        let mut other = permit(2);
        assert!(first.try_grow(40) && second.try_grow(10));
        assert!(!second.try_grow(1));
        assert!(other.try_grow(25));
        assert!(!other.try_grow(1));
        drop(first);
        assert!(other.try_grow(20));
        drop((second, other));
        let usage = quota.0.lock();
        assert!(usage.free == 100 && usage.by_caller.is_empty());
    }
}
