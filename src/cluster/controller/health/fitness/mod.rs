//! Decides when a node that is sick but alive hands off its slots, and when it takes them back.
//!
//! Such a node still echoes most pings, so its slots do not fail over for good, yet their checks are
//! slow or fail (Huang et al., "Gray Failure", 2017). It therefore announces that it is
//! *unfit*, and placement prefers the other replicas of its slots. It remains a replica and a voter.
//!
//! A hand-off helps only if the peers are better off, so neighbours exchange a [`HealthReport`] each
//! second. A *witness* is a neighbour whose latest reports show that it is clearly better off.
//!
//! | symptom | the node becomes unfit if |
//! |---|---|
//! | packet loss, low disk space, a wrong clock | most of its neighbours, and at least two, are witnesses |
//! | [stalls](slowness), from slow writes or a lack of CPU | it stalls much more than every neighbour, and no other node is unfit for that |
//!
//! Stalls are special because load causes them, and load moves with the slots. If each stalling
//! node handed them off, an overloaded cluster would end up with a single owner. For the same
//! reason, a node stays fit if its stalls come from its load: it has [more work](workload) than its
//! peers, and is also [saturated](super::cpu_meter). Neither is enough alone. The busiest node can
//! be frozen like any other, and one that spends its quota on an even share has too small a quota.
//!
//! The node returns when the symptom has been gone for a while. A starved node looks well as soon as
//! it has no work, so that wait doubles with each relapse, as in BGP's flap damping (RFC 2439).

mod slowness;
#[cfg(test)]
mod tests;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ratelimit_core::protocol::admin::DiskSpace;
use ratelimit_core::protocol::member_status::UnfitReason;
use ratelimit_core::types::{MonoTime, NodeId};
use ratelimit_engine::ClockVerdict;

use self::slowness::SlownessDetector;
use self::workload::Workload;
use crate::controller::topology::members::is_slowness;
use crate::peer::frame::HealthReport;
use crate::vitals::Stalls;

/// The reasons for which a node needs witnesses.
const WITNESSED: [UnfitReason; 3] = [
    UnfitReason::LosingPackets,
    UnfitReason::LowDiskSpace,
    UnfitReason::UntrustedClock,
];

/// How many reports in a row make a witness. When all nodes fall sick at once, a report that was
/// sent just before must not count.
const WITNESS_REPORTS: u8 = 3;

/// With one peer, a fault could be in the link alone, and every quorum needs this node anyway.
const MIN_PEERS: usize = 2;

/// How long a symptom must be gone before the node takes its slots back, the first time.
const MIN_WAIT: Duration = Duration::from_secs(30);

const MAX_WAIT: Duration = Duration::from_secs(600);

/// The next wait halves each time that the node has been fit for this long.
const WAIT_HALF_LIFE: Duration = Duration::from_secs(600);

/// What this node has measured, and what it knows of the others.
#[derive(Debug, Default)]
pub(in crate::controller) struct Observation {
    /// The neighbours that are not down.
    pub(in crate::controller) peers: BTreeSet<NodeId>,
    /// The neighbours whose links lose packets. Empty while this node is overloaded.
    pub(in crate::controller) lossy_links: BTreeSet<NodeId>,
    /// Whether fewer than half of the links to `peers` are known to be clean.
    pub(in crate::controller) hears_peers_badly: bool,
    pub(in crate::controller) disk_space: Option<DiskSpace>,
    pub(in crate::controller) clock: ClockVerdict,
    /// Since the previous observation.
    pub(in crate::controller) stalls: Stalls,
    /// Whether it has waited for the CPU while it was [saturated](super::cpu_meter).
    pub(in crate::controller) is_saturated: bool,
    /// The checks that it was offered since the previous observation.
    pub(in crate::controller) checks: usize,
    /// The members that have announced that they are unfit, and are not down.
    pub(in crate::controller) unfit: BTreeMap<NodeId, UnfitReason>,
}

impl Observation {
    /// Whether this node has the symptom of one of the [`WITNESSED`] reasons.
    fn has_symptom(&self, reason: UnfitReason) -> bool {
        let is_low = |space: DiskSpace| space.headroom_bytes() < disk_margin(space);
        match reason {
            UnfitReason::LosingPackets => self.hears_peers_badly,
            UnfitReason::LowDiskSpace => self.disk_space.is_some_and(is_low),
            UnfitReason::UntrustedClock => self.clock == ClockVerdict::Wrong,
            _ => false,
        }
    }

    /// Whether `report` shows that `peer` is clearly better off in that respect.
    fn is_better_off(&self, peer: NodeId, report: HealthReport, reason: UnfitReason) -> bool {
        let has_more_room = |(own, other): (DiskSpace, DiskSpace)| {
            other.headroom_bytes() >= own.headroom_bytes() + disk_margin(own)
        };
        match reason {
            // A node cannot tell which end of a link is at fault. If AB and AC are lossy, then B
            // and C still hear half of their peers well, and are A's witnesses. If only AB is, A
            // and B have one witness each. If all links are, there is none.
            UnfitReason::LosingPackets => {
                report.hears_peers_well && self.lossy_links.contains(&peer)
            }
            UnfitReason::LowDiskSpace => {
                let disks = self.disk_space.zip(report.disk_space);
                disks.is_some_and(has_more_room)
            }
            UnfitReason::UntrustedClock => report.trusts_clock,
            _ => false,
        }
    }
}

/// A node becomes unfit with this much headroom left, so that it need not refuse a key first. Its
/// peers must have this much more, so that disks which fill up together cause no hand-offs.
const fn disk_margin(space: DiskSpace) -> u64 {
    space.watermark_bytes / 4
}

/// The verdict on this node, and the evidence that it rests on.
#[derive(Debug)]
pub(in crate::controller) struct Fitness {
    local: NodeId,
    latest: Observation,
    peers: BTreeMap<NodeId, Peer>,
    slowness: SlownessDetector,
    workload: Workload,
    state: State,
    /// The wait that applies now or, while the node is fit, after its next sickness.
    wait: Duration,
}

#[derive(Debug, Default)]
struct Peer {
    report: HealthReport,
    /// By reason, the peer's consecutive reports as a witness.
    streaks: BTreeMap<UnfitReason, u8>,
}

#[derive(Debug, Clone, Copy)]
enum State {
    Fit {
        wait_halves_at: MonoTime,
    },
    Unfit {
        reason: UnfitReason,
        until: MonoTime,
    },
}

enum Transition {
    /// The node becomes unfit. If it already is, its wait starts again.
    Sicken(UnfitReason),
    Recover,
    HalveWait,
}

impl Fitness {
    pub(in crate::controller) fn new(local: NodeId) -> Self {
        Self {
            local,
            latest: Observation::default(),
            peers: BTreeMap::new(),
            slowness: SlownessDetector::default(),
            workload: Workload::default(),
            state: State::Fit {
                wait_halves_at: MonoTime::default(),
            },
            wait: MIN_WAIT,
        }
    }

    /// What this node tells its peers.
    pub(in crate::controller) fn report(&self) -> HealthReport {
        HealthReport {
            hears_peers_well: !self.latest.hears_peers_badly,
            disk_space: self.latest.disk_space,
            trusts_clock: self.latest.clock == ClockVerdict::Trusted,
            stall_percent: self.slowness.stall_percent(),
            checks_per_second: self.workload.checks_per_second(),
        }
    }

    /// The disk space that a neighbour has last reported.
    pub(in crate::controller) fn disk_space_of(&self, peer: NodeId) -> Option<DiskSpace> {
        self.peers.get(&peer)?.report.disk_space
    }

    pub(in crate::controller) fn on_report(&mut self, from: NodeId, report: HealthReport) {
        let peer = self.peers.entry(from).or_default();
        peer.report = report;
        for reason in WITNESSED {
            if self.latest.has_symptom(reason) && self.latest.is_better_off(from, report, reason) {
                let reports = peer.streaks.entry(reason).or_default();
                *reports = reports.saturating_add(1);
            } else {
                peer.streaks.remove(&reason);
            }
        }
    }

    /// Returns why this node is unfit, if it is. Call this about once a second.
    pub(in crate::controller) fn update(
        &mut self,
        observed: Observation,
        now: MonoTime,
    ) -> Option<UnfitReason> {
        self.peers.retain(|peer, _| observed.peers.contains(peer));
        self.latest = observed;
        self.workload.record(self.latest.checks, now);

        // Stalls are judged against the worst peer. If none has reported, assume that none stalls,
        // so that missing reports cannot make a slow node look fit.
        let worst_peer = self.peers.values().map(|peer| peer.report.stall_percent);
        self.slowness
            .record(self.latest.stalls, worst_peer.max().unwrap_or(0));
        if self.must_tolerate_stalls() || self.stalls_from_load() {
            self.slowness.end_episode();
        }

        match self.transition(now) {
            Some(Transition::Sicken(reason)) => {
                let until = now.plus(self.wait);
                self.state = State::Unfit { reason, until };
            }
            Some(Transition::Recover) => self.be_fit(self.wait * 2, now),
            Some(Transition::HalveWait) => self.be_fit(self.wait / 2, now),
            None => {}
        }
        self.reason()
    }

    /// The change of state that the evidence calls for, if any.
    fn transition(&self, now: MonoTime) -> Option<Transition> {
        if let Some(reason) = self.diagnose() {
            return Some(Transition::Sicken(reason));
        }
        match self.state {
            State::Unfit { reason, until } if is_slowness(reason) => {
                // An episode that has only just begun may turn out to be a relapse.
                let is_well = now >= until && !self.slowness.is_in_episode();
                (is_well || self.must_tolerate_stalls()).then_some(Transition::Recover)
            }
            State::Unfit { until, .. } => (now >= until).then_some(Transition::Recover),
            State::Fit { wait_halves_at } => {
                (now >= wait_halves_at).then_some(Transition::HalveWait)
            }
        }
    }

    fn be_fit(&mut self, next_wait: Duration, now: MonoTime) {
        let wait_halves_at = now.plus(WAIT_HALF_LIFE);
        self.state = State::Fit { wait_halves_at };
        self.wait = next_wait.clamp(MIN_WAIT, MAX_WAIT);
    }

    const fn reason(&self) -> Option<UnfitReason> {
        match self.state {
            State::Fit { .. } => None,
            State::Unfit { reason, .. } => Some(reason),
        }
    }

    /// The sickness that shows now. A node needs witnesses to become unfit, but not to remain so.
    fn diagnose(&self) -> Option<UnfitReason> {
        let is_evident = |&reason: &UnfitReason| {
            self.latest.has_symptom(reason)
                && (self.reason() == Some(reason) || self.has_witnesses(reason))
        };
        let witnessed = WITNESSED.into_iter().find(is_evident);
        witnessed.or_else(|| self.slowness.diagnosis())
    }

    fn has_witnesses(&self, reason: UnfitReason) -> bool {
        let is_witness = |peer: &&Peer| peer.streaks.get(&reason) >= Some(&WITNESS_REPORTS);
        let witnesses = self.peers.values().filter(is_witness).count();
        witnesses >= MIN_PEERS && 2 * witnesses > self.latest.peers.len()
    }

    /// Whether this node waits for the CPU because of its work, which would stall the next owner too.
    fn stalls_from_load(&self) -> bool {
        let stalls = self.latest.stalls;
        let peers = self.peers.values();
        let peer_rates: Vec<_> = peers.map(|peer| peer.report.checks_per_second).collect();
        stalls.cpu > stalls.disk && self.latest.is_saturated && self.workload.exceeds(&peer_rates)
    }

    /// Whether this node has to own its slots however much it stalls.
    fn must_tolerate_stalls(&self) -> bool {
        let unfit = self.latest.unfit.iter();
        let mut slow_nodes = unfit.filter_map(|(&node, &why)| is_slowness(why).then_some(node));
        if self.reason().is_some_and(is_slowness) {
            // Two nodes can become unfit before they hear of each other. The lower id remains so.
            slow_nodes.any(|node| node < self.local)
        } else {
            self.peers.len() < MIN_PEERS || slow_nodes.any(|node| node != self.local)
        }
    }
}
