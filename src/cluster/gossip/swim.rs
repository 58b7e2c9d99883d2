//! Failure detection with SWIM (Das, Gupta and Motivala, DSN 2002), as a sans-IO wrapper around
//! `foca`.
//!
//! In each probe period a node probes one member, first directly and then through others. A member
//! that does not reply is suspected, and is declared down unless it refutes the suspicion in time.
//! Updates are piggybacked on all packets.
//!
//! This wrapper adds to `foca`:
//! - A packet must come from the connection of its claimed sender.
//! - At most [`MAX_MEMBERS`] nodes are tracked.
//! - Announcements are repeated until they get a reply, and an isolated node announces to all known
//!   members.
//! - A lost connection raises a suspicion immediately.
//! - A suspicion that has lost its timer ends when the suspect is heard from.
//! - Time during which the process was paused does not count (see [`super::timers`]).
//! - A node that is itself late probes and suspects more slowly, as in Lifeguard.
//!
//! SWIM does not move slots: a member that is down keeps what it owns.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::{
    AccumulatingRuntime, Config, Foca, Member, OwnedNotification, PeriodicParams, PostcardCodec,
    State, Timer,
};
use ratelimit_core::types::{MAX_KNOWN_NODES, MonoTime, NodeId, SplitMix64};

use super::identity::MemberId;
use super::packet;
use super::timers::{SwimTimer, SwimTimers};

/// Fits in a QUIC datagram at the minimum path MTU of 1200 bytes.
pub(crate) const MAX_PACKET_BYTES: usize = 1100;

/// Maximum tracked members, which bounds memory to a few megabytes. Members that are down count
/// until they are forgotten, and may far outnumber the live ones.
pub(crate) const MAX_MEMBERS: usize = MAX_KNOWN_NODES;

const REANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum announcements to one member. An isolated node keeps announcing.
const MAX_ANNOUNCEMENTS: u32 = 30;

type MemberFoca = Foca<MemberId, PostcardCodec, SplitMix64, foca::NoCustomBroadcast>;

// The timing must be the same on all nodes.

const PROBE_PERIOD: Duration = Duration::from_secs(1);

/// Timeout of a direct probe, after which indirect probes are sent. It leaves twice as long for
/// those.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// How long a suspect has to refute the suspicion: 15 gossip rounds, which is ample even with 10 %
/// packet loss.
const SUSPICION_TIMEOUT: Duration = Duration::from_secs(3);
const _: () = assert!(
    3 * PROBE_TIMEOUT.as_millis() <= PROBE_PERIOD.as_millis()
        && PROBE_PERIOD.as_millis() < SUSPICION_TIMEOUT.as_millis(),
    "G14: a late echo declares no node down before indirect probes and a refutation have had time"
);

/// A suspicion this old has outlasted its timeout at the highest local health multiplier. Only the
/// accuser has a timer for it, which is lost if the accuser stops or renews its identity.
const STALE_SUSPICION: Duration = Duration::from_secs(30);

const GOSSIP_PERIOD: Duration = Duration::from_millis(200);

/// How long a member that is down is remembered: long after the last packet that could report it as
/// alive.
const DOWN_RETENTION: Duration = Duration::from_secs(3600);

const fn at_least_one(count: usize) -> NonZeroUsize {
    NonZeroUsize::MIN.saturating_add(count.saturating_sub(1))
}

fn foca_config() -> Config {
    let every = |frequency, members| {
        Some(PeriodicParams {
            frequency,
            num_members: at_least_one(members),
        })
    };
    Config {
        probe_period: PROBE_PERIOD,
        probe_rtt: PROBE_TIMEOUT,
        num_indirect_probes: at_least_one(3),
        // Each node retransmits each update 10 times. For 30 nodes, 5 would be enough.
        max_transmissions: NonZeroU8::MIN.saturating_add(9),
        suspect_to_down_after: SUSPICION_TIMEOUT,
        remove_down_after: Some(DOWN_RETENTION),
        max_packet_size: at_least_one(MAX_PACKET_BYTES),
        notify_down_members: true,
        // Repairs updates that gossip has missed.
        periodic_announce: every(Duration::from_secs(10), 1),
        // Detects that a partition has healed.
        periodic_announce_to_down_members: every(Duration::from_secs(5), 2),
        periodic_gossip: every(GOSSIP_PERIOD, 3),
    }
}

/// An input to [`Swim::step`].
#[derive(Debug, Clone)]
pub(crate) enum SwimEvent {
    /// Sent when requested by [`SwimEffect::WakeAt`].
    Tick,
    /// A datagram arrived on the authenticated connection from `from`.
    Datagram { from: NodeId, bytes: Vec<u8> },
    /// A peer has connected, so it is alive. Announce this node to it until it replies.
    Announce { to: MemberId },
    /// The connection to `node` was lost. Suspect it now instead of at the next probe.
    Suspect { node: NodeId },
    /// This node's [local health multiplier](ratelimit_core::telemetry::Lateness) has changed.
    LocalHealthChanged { multiplier: u32 },
    /// This node is stopping. Notify the other members.
    Leave,
}

/// An output of [`Swim::step`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SwimEffect {
    /// Send a datagram of at most [`MAX_PACKET_BYTES`], or drop it if there is no connection.
    Send { to: MemberId, bytes: Vec<u8> },
    /// A member is new, has returned, or has refuted a suspicion.
    MemberUp { member: MemberId },
    /// A member is suspected. It counts as up until it is declared down.
    MemberSuspect { member: MemberId },
    /// A member was declared down, or has left.
    MemberDown { member: MemberId },
    /// At least one other member is up.
    Joined,
    /// No other member is up.
    Alone,
    /// This node was declared down, and has rejoined under a new identity.
    Renewed,
    /// Send [`SwimEvent::Tick`] no later than this.
    WakeAt(MonoTime),
}

/// The SWIM state of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Liveness {
    Up,
    /// It has missed a probe, but can still refute the suspicion.
    Suspect,
    /// It was declared down, or has left.
    Down,
}

/// One node's view of which members are alive.
pub(crate) struct Swim {
    foca: MemberFoca,
    /// Collects the outputs of `foca` during one step.
    output: AccumulatingRuntime<MemberId>,
    timers: SwimTimers,
    /// The local health multiplier.
    multiplier: u32,
    /// The last state that was reported for each member.
    reported: BTreeMap<NodeId, (MemberId, Liveness)>,
    /// When each suspect became one.
    suspected_at: BTreeMap<NodeId, MonoTime>,
    /// Announcements without a reply, and how often each was sent.
    announced: BTreeMap<NodeId, (MemberId, u32)>,
    dropped: u64,
    left: bool,
}

impl fmt::Debug for Swim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Swim")
            .field("identity", self.identity())
            .field("members", &self.reported)
            .finish_non_exhaustive()
    }
}

impl Swim {
    /// Creates an isolated member. It is deterministic for a given seed and sequence of events.
    pub(crate) fn new(identity: MemberId, seed: u64) -> Self {
        let random = SplitMix64::new(seed);
        Self {
            foca: Foca::new(identity, foca_config(), random, PostcardCodec),
            output: AccumulatingRuntime::new(),
            timers: SwimTimers::default(),
            multiplier: 1,
            reported: BTreeMap::new(),
            suspected_at: BTreeMap::new(),
            announced: BTreeMap::new(),
            dropped: 0,
            left: false,
        }
    }

    /// This node's current identity.
    pub(crate) fn identity(&self) -> &MemberId {
        self.foca.identity()
    }

    /// All other known members.
    #[cfg(test)]
    pub(crate) fn members(&self) -> impl Iterator<Item = (&MemberId, Liveness)> {
        self.reported
            .values()
            .map(|(identity, liveness)| (identity, *liveness))
    }

    /// Returns `None` if the node is unknown.
    pub(crate) fn liveness(&self, node: NodeId) -> Option<Liveness> {
        self.reported.get(&node).map(|(_, liveness)| *liveness)
    }

    /// How many packets were dropped as invalid so far, including those that `foca` has rejected.
    pub(crate) const fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Handles one event, fires the timers that are due, and returns the effects.
    pub(crate) fn step(&mut self, now: MonoTime, event: SwimEvent) -> Vec<SwimEffect> {
        if self.left {
            return Vec::new();
        }
        self.timers.compensate_for_pause(now);
        match event {
            SwimEvent::Tick => {}
            SwimEvent::Datagram { from, bytes } => self.receive(now, from, &bytes),
            SwimEvent::Announce { to } => self.announce(now, to),
            SwimEvent::Suspect { node } => self.suspect(now, node),
            SwimEvent::LocalHealthChanged { multiplier } => self.multiplier = multiplier,
            SwimEvent::Leave => self.leave(now),
        }

        self.set_timers(now);
        while let Some(timer) = self.timers.take_due(now) {
            self.on_timer(now, timer);
            self.set_timers(now);
        }
        self.effects(now)
    }

    fn receive(&mut self, now: MonoTime, from: NodeId, bytes: &[u8]) {
        let is_acceptable = bytes.len() <= MAX_PACKET_BYTES
            && packet::inspect(bytes)
                .is_some_and(|packet| packet.sender.node == from && self.has_capacity_for(packet));
        if is_acceptable {
            self.run_foca(|foca, out| foca.handle_data(bytes, out));
            self.clear_stale_suspicion(now, from);
        } else {
            self.dropped += 1;
        }
    }

    /// Whether all nodes in the packet can be tracked.
    fn has_capacity_for(&self, packet: packet::PacketSummary) -> bool {
        let mut unknown = packet.mentioned;
        unknown.push(packet.sender.node);
        unknown.retain(|node| !self.reported.contains_key(node));
        unknown.sort_unstable();
        unknown.dedup();
        self.reported.len() + unknown.len() <= MAX_MEMBERS
    }

    fn announce(&mut self, now: MonoTime, to: MemberId) {
        if to.node == self.identity().node {
            return;
        }
        self.clear_suspicion(&to);
        if self.announced.is_empty() {
            self.timers
                .set(now.plus(REANNOUNCE_INTERVAL), SwimTimer::Reannounce);
        } else if self.announced.len() >= MAX_MEMBERS && !self.announced.contains_key(&to.node) {
            return;
        }
        self.announced.insert(to.node, (to.clone(), 1));
        self.run_foca(|foca, out| foca.announce(to, out));
    }

    /// Refutes a suspicion on behalf of a member that has just connected. It may not have heard of
    /// the suspicion while it was disconnected.
    fn clear_suspicion(&mut self, peer: &MemberId) {
        let suspect = self.foca.iter_members().find(|member| {
            let id = member.id();
            id.node == peer.node
                && id.boot_counter == peer.boot_counter
                && member.state() == State::Suspect
        });
        let Some(suspect) = suspect else {
            return;
        };
        // In SWIM, being alive at a higher incarnation number refutes a suspicion.
        if let Some(next) = suspect.incarnation().checked_add(1) {
            let id = suspect.id().clone();
            self.apply_update(Member::new(id, next, State::Alive));
        }
    }

    /// A member that was cut off while its suspicion was gossiped would never refute it.
    fn clear_stale_suspicion(&mut self, now: MonoTime, sender: NodeId) {
        if let Some(&since) = self.suspected_at.get(&sender)
            && now.since(since) > STALE_SUSPICION
            && let Some((member, _)) = self.reported.get(&sender).cloned()
        {
            self.clear_suspicion(&member);
        }
    }

    fn reannounce(&mut self, now: MonoTime) {
        let mut announced = std::mem::take(&mut self.announced);
        let is_alone = self.foca.num_members() == 0;
        announced.retain(|node, (_, attempts)| {
            *attempts = attempts.saturating_add(1);
            (is_alone || *attempts <= MAX_ANNOUNCEMENTS) && !self.is_up(*node)
        });
        for (to, _) in announced.values() {
            let to = to.clone();
            self.run_foca(|foca, out| foca.announce(to, out));
        }
        self.announced = announced;
        if !self.announced.is_empty() {
            self.timers
                .set(now.plus(REANNOUNCE_INTERVAL), SwimTimer::Reannounce);
        }
    }

    /// Starts announcing to all known members, because `foca` goes silent once it is isolated.
    /// Otherwise two nodes that consider each other down would stay that way until they reconnect.
    fn announce_to_all(&mut self, now: MonoTime) {
        if self.announced.is_empty() {
            self.timers
                .set(now.plus(REANNOUNCE_INTERVAL), SwimTimer::Reannounce);
        }
        let me = self.identity().node;
        // The known members may include an earlier incarnation of this node.
        let known = self
            .reported
            .values()
            .filter(|(id, _)| id.node != me)
            .map(|(id, _)| (id.node, (id.clone(), 0)));
        self.announced.extend(known);
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.foca
            .iter_members()
            .any(|member| member.id().node == node)
    }

    fn suspect(&mut self, now: MonoTime, node: NodeId) {
        let alive = self
            .foca
            .iter_members()
            .find(|member| member.id().node == node && member.state() == State::Alive);
        let Some(member) = alive else {
            return;
        };
        let id = member.id().clone();
        let incarnation = member.incarnation();

        self.apply_update(Member::new(id.clone(), incarnation, State::Suspect));
        let at = now.plus(SUSPICION_TIMEOUT * self.multiplier);
        self.timers
            .set(at, SwimTimer::SuspicionTimeout(id, incarnation));
    }

    fn leave(&mut self, now: MonoTime) {
        self.run_foca(|foca, out| foca.leave_cluster(out));
        // The timers that `foca` has just requested are cancelled too.
        self.set_timers(now);
        self.timers.clear();
        self.announced.clear();
        self.left = true;
    }

    fn on_timer(&mut self, now: MonoTime, timer: SwimTimer) {
        match timer {
            SwimTimer::Foca(timer) => self.run_foca(|foca, out| foca.handle_timer(timer, out)),
            SwimTimer::Reannounce => self.reannounce(now),
            SwimTimer::SuspicionTimeout(id, incarnation) => {
                let suspect = Member::new(id, incarnation, State::Suspect);
                if self.foca.iter_members().any(|member| *member == suspect) {
                    let down = Member::new(suspect.id().clone(), incarnation, State::Down);
                    self.apply_update(down);
                }
            }
        }
    }

    /// Applies a member update locally and gossips it.
    fn apply_update(&mut self, update: Member<MemberId>) {
        self.run_foca(|foca, out| foca.apply_many(std::iter::once(update), true, out));
    }

    /// Calls `foca` and only counts errors. It fails if a packet is invalid, if an identity does
    /// not fit in a packet, or if a probe was interrupted, in which case it restarts the probe
    /// itself.
    fn run_foca(
        &mut self,
        call: impl FnOnce(
            &mut MemberFoca,
            &mut AccumulatingRuntime<MemberId>,
        ) -> Result<(), foca::Error>,
    ) {
        if call(&mut self.foca, &mut self.output).is_err() {
            self.dropped += 1;
        }
    }

    fn set_timers(&mut self, now: MonoTime) {
        while let Some((after, timer)) = self.output.to_schedule() {
            // Gossip keeps its pace, because it carries this node's own refutations.
            let detects_failure = matches!(
                timer,
                Timer::ProbeRandomMember(_)
                    | Timer::SendIndirectProbe { .. }
                    | Timer::ChangeSuspectToDown { .. }
            );
            let multiplier = if detects_failure { self.multiplier } else { 1 };
            self.timers
                .set(now.plus(after * multiplier), SwimTimer::Foca(timer));
        }
    }

    /// Converts the outputs of `foca` and the changes in member state to effects.
    fn effects(&mut self, now: MonoTime) -> Vec<SwimEffect> {
        let notifications = std::iter::from_fn(|| self.output.to_notify());
        let notifications: Vec<_> = notifications.filter_map(|it| effect_of(&it)).collect();
        if notifications.contains(&SwimEffect::Alone) {
            self.announce_to_all(now);
        }

        // When the timer of a refuted suspicion expires, `foca` keeps the member alive but still
        // sends it a down notice. Drop that notice, or the member would needlessly renew its
        // identity.
        let is_alive = |to: &MemberId| self.foca.iter_members().any(|member| member.id() == to);
        let mut effects = Vec::new();
        while let Some((to, bytes)) = self.output.to_send() {
            if !(packet::is_down_notice(&bytes) && is_alive(&to)) {
                let bytes = bytes.to_vec();
                effects.push(SwimEffect::Send { to, bytes });
            }
        }

        // Report each member whose identity or liveness differs from what was reported last.
        for member in self.foca.iter_membership_state() {
            let liveness = liveness(member.state());
            let reported = self.reported.get(&member.id().node);
            let before = reported.map(|(_, liveness)| *liveness);
            if reported.is_some_and(|(id, state)| id == member.id() && *state == liveness) {
                continue;
            }
            let identity = member.id().clone();
            self.reported
                .insert(identity.node, (identity.clone(), liveness));
            if liveness == Liveness::Suspect {
                self.suspected_at.insert(identity.node, now);
            } else {
                self.suspected_at.remove(&identity.node);
            }
            effects.extend(transition_effects(before, liveness, identity));
        }

        // Forget the members that `foca` has forgotten.
        if self.reported.len() > self.foca.iter_membership_state().len() {
            let known: BTreeSet<NodeId> = self
                .foca
                .iter_membership_state()
                .map(|member| member.id().node)
                .collect();
            self.reported.retain(|node, _| known.contains(node));
        }

        effects.extend(notifications);
        effects.extend(self.timers.next_at().map(SwimEffect::WakeAt));
        effects
    }
}

const fn effect_of(notification: &OwnedNotification<MemberId>) -> Option<SwimEffect> {
    match notification {
        OwnedNotification::Active => Some(SwimEffect::Joined),
        OwnedNotification::Idle => Some(SwimEffect::Alone),
        OwnedNotification::Rejoin(_) => Some(SwimEffect::Renewed),
        // `foca` does not report suspicions, so member changes are found by comparing states after
        // each step.
        OwnedNotification::MemberUp(_)
        | OwnedNotification::MemberDown(_)
        | OwnedNotification::Rename(..)
        | OwnedNotification::Defunct => None,
    }
}

/// The effects for a change of a member's liveness or identity.
fn transition_effects(
    before: Option<Liveness>,
    after: Liveness,
    member: MemberId,
) -> Vec<SwimEffect> {
    let was_up = matches!(before, Some(Liveness::Up | Liveness::Suspect));
    match after {
        Liveness::Up => vec![SwimEffect::MemberUp { member }],
        Liveness::Suspect if was_up => vec![SwimEffect::MemberSuspect { member }],
        Liveness::Suspect => vec![
            SwimEffect::MemberUp {
                member: member.clone(),
            },
            SwimEffect::MemberSuspect { member },
        ],
        Liveness::Down if was_up => vec![SwimEffect::MemberDown { member }],
        Liveness::Down => Vec::new(),
    }
}

const fn liveness(state: State) -> Liveness {
    match state {
        State::Alive => Liveness::Up,
        State::Suspect => Liveness::Suspect,
        State::Down => Liveness::Down,
    }
}
