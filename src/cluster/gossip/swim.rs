//! Who answers: SWIM by the `foca` library, driven as `step(now, event) -> effects`.
//!
//! Every probe period a node probes one other, directly and then through others. Who does not
//! answer is suspected, and down unless it says otherwise within the suspicion time. What a node
//! learns it passes on with whatever it sends. (Das, Gupta, Motivala: SWIM, DSN 2002; `foca` adds
//! regular gossip and renewed identities.)
//!
//! What is added here: a packet must come from the node that it names as its sender; no more than
//! [`MAX_MEMBERS`] nodes are remembered; announcements are repeated until answered; a node that finds
//! itself alone announces to all that it knew; a lost connection is a reason to suspect; time in which
//! the process did not run does not count (see [`super::timers`]).
//!
//! Nothing is decided about slots: a member that is down keeps what it owns.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use foca::{Foca, Member, Notification, PostcardCodec, State, Timer};

pub(crate) use super::config::SwimConfig;
pub(crate) use super::event::{DroppedPackets, Liveness, SwimEffect, SwimEvent};
use super::identity::MemberId;
use super::packet;
use super::timers::{SwimTimer, SwimTimers};
use crate::types::{MAX_KNOWN_NODES, MonoTime, NodeId, SplitMix64};

/// Longest packet of gossip: fits into a datagram of a QUIC connection whose packets have 1200
/// bytes, which every path must carry.
pub(crate) const MAX_PACKET_BYTES: usize = 1100;

/// Most nodes of which anything is remembered. Those that are down count for as long as they are
/// remembered, and there may be many more of them than of those that live. All take some megabytes at most.
pub(crate) const MAX_MEMBERS: usize = MAX_KNOWN_NODES;

/// How long to wait for an answer to an announcement before it is repeated.
const REANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// How often an announcement is repeated before the node waits to be told again, unless it is alone.
const MAX_ANNOUNCEMENTS: u32 = 30;

/// A node's view of who is alive.
pub(crate) struct Swim {
    foca: Foca<MemberId, PostcardCodec, SplitMix64, foca::NoCustomBroadcast>,
    config: SwimConfig,
    alarms: SwimTimers,
    /// What was told about each member last.
    reported: BTreeMap<NodeId, (MemberId, Liveness)>,
    /// Announcements that were not answered, and how often each was made.
    announced: BTreeMap<NodeId, (MemberId, u32)>,
    dropped: DroppedPackets,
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

/// What the library wants done.
#[derive(Debug, Default)]
struct FocaOutput {
    sends: Vec<(MemberId, Vec<u8>)>,
    timers: Vec<(Duration, Timer<MemberId>)>,
    notifications: Vec<SwimEffect>,
}

impl foca::Runtime<MemberId> for &mut FocaOutput {
    fn notify(&mut self, notification: Notification<'_, MemberId>) {
        let effect = match notification {
            Notification::Active => SwimEffect::Joined,
            Notification::Idle => SwimEffect::Alone,
            Notification::Rejoin(identity) => SwimEffect::Renewed {
                identity: identity.clone(),
            },
            // Members are compared after each step instead, since suspicion is not notified.
            Notification::MemberUp(_)
            | Notification::MemberDown(_)
            | Notification::Rename(..)
            | Notification::Defunct => return,
        };
        self.notifications.push(effect);
    }

    fn send_to(&mut self, to: MemberId, bytes: &[u8]) {
        self.sends.push((to, bytes.to_vec()));
    }

    fn submit_after(&mut self, event: Timer<MemberId>, after: Duration) {
        self.timers.push((after, event));
    }
}

impl Swim {
    /// A node that is alone. The same seed and events give the same effects.
    pub(crate) fn new(identity: MemberId, config: SwimConfig, seed: u64) -> Self {
        let random = SplitMix64::new(seed);
        Self {
            foca: Foca::new(identity, config.to_foca(), random, PostcardCodec),
            config,
            alarms: SwimTimers::default(),
            reported: BTreeMap::new(),
            announced: BTreeMap::new(),
            dropped: DroppedPackets::default(),
            left: false,
        }
    }

    /// Under which identity the node is known now.
    pub(crate) fn identity(&self) -> &MemberId {
        self.foca.identity()
    }

    /// All other members that are remembered, and what is thought of each.
    #[cfg(test)]
    pub(crate) fn members(&self) -> impl Iterator<Item = (&MemberId, Liveness)> {
        self.reported.values().map(|(identity, it)| (identity, *it))
    }

    /// What is thought of a node; `None` if it is not remembered.
    pub(crate) fn liveness(&self, node: NodeId) -> Option<Liveness> {
        self.reported.get(&node).map(|(_, liveness)| *liveness)
    }

    /// Datagrams that were refused.
    pub(crate) const fn dropped(&self) -> DroppedPackets {
        self.dropped
    }

    /// Takes notice of an event and of the time. See the module.
    pub(crate) fn step(&mut self, now: MonoTime, event: SwimEvent) -> Vec<SwimEffect> {
        if self.left {
            return Vec::new();
        }
        let mut out = FocaOutput::default();
        self.alarms.compensate_for_pause(now);
        match event {
            SwimEvent::Tick => {}
            SwimEvent::Datagram { from, bytes } => self.receive(from, &bytes, &mut out),
            SwimEvent::Announce { to } => self.announce(now, to, &mut out),
            SwimEvent::Suspect { node } => self.suspect(now, node, &mut out),
            SwimEvent::Leave => self.leave(&mut out),
        }
        self.set_timers(now, &mut out);
        while let Some(alarm) = self.alarms.take_due(now) {
            self.on_timer(now, alarm, &mut out);
            self.set_timers(now, &mut out);
        }
        if out.notifications.contains(&SwimEffect::Alone) {
            self.announce_to_all(now);
        }
        self.effects(out)
    }

    fn receive(&mut self, from: NodeId, bytes: &[u8], out: &mut FocaOutput) {
        let short = bytes.len() <= MAX_PACKET_BYTES;
        let packet = short.then(|| packet::inspect(bytes)).flatten();
        let Some(packet) = packet else {
            count(&mut self.dropped.malformed);
            return;
        };
        if packet.sender.node != from {
            count(&mut self.dropped.forged);
            return;
        }
        if !self.has_capacity_for(packet) {
            count(&mut self.dropped.over_capacity);
            return;
        }
        if self.foca.handle_data(bytes, out).is_err() {
            count(&mut self.dropped.invalid);
        }
    }

    /// Whether all nodes that a packet speaks of can be remembered.
    fn has_capacity_for(&self, packet: packet::PacketSummary) -> bool {
        let mut strangers = packet.mentioned;
        strangers.push(packet.sender.node);
        strangers.retain(|node| !self.reported.contains_key(node));
        strangers.sort_unstable();
        strangers.dedup();
        self.reported.len().saturating_add(strangers.len()) <= MAX_MEMBERS
    }

    fn announce(&mut self, now: MonoTime, to: MemberId, out: &mut FocaOutput) {
        if to.node == self.identity().node {
            return;
        }
        self.clear_suspicion(&to, out);
        if self.announced.is_empty() {
            self.alarms
                .set(now.plus(REANNOUNCE_INTERVAL), SwimTimer::Reannounce);
        } else if self.announced.len() >= MAX_MEMBERS && !self.announced.contains_key(&to.node) {
            return;
        }
        self.announced.insert(to.node, (to.clone(), 1));
        self.run_foca(|foca, out| foca.announce(to, out), out);
    }

    /// A node that has just introduced itself lives, whatever was suspected. It may not have heard of
    /// the suspicion while its connections were cut, so it is cleared in its stead.
    fn clear_suspicion(&mut self, who: &MemberId, out: &mut FocaOutput) {
        let suspect = self.foca.iter_members().find(|it| {
            let id = it.id();
            id.node == who.node && id.boot == who.boot && it.state() == State::Suspect
        });
        let Some((id, incarnation)) = suspect.map(|it| (it.id().clone(), it.incarnation())) else {
            return;
        };
        if let Some(next) = incarnation.checked_add(1) {
            let alive = Member::new(id, next, State::Alive);
            self.run_foca(
                |foca, out| foca.apply_many(std::iter::once(alive), true, out),
                out,
            );
        }
    }

    fn reannounce(&mut self, now: MonoTime, out: &mut FocaOutput) {
        let mut announced = std::mem::take(&mut self.announced);
        let is_alone = self.foca.num_members() == 0;
        announced.retain(|node, (_, times)| {
            *times = times.saturating_add(1);
            (is_alone || *times <= MAX_ANNOUNCEMENTS) && !self.is_up(*node)
        });
        for (to, _) in announced.values() {
            let to = to.clone();
            self.run_foca(|foca, out| foca.announce(to, out), out);
        }
        self.announced = announced;
        if !self.announced.is_empty() {
            self.alarms
                .set(now.plus(REANNOUNCE_INTERVAL), SwimTimer::Reannounce);
        }
    }

    /// Begins to announce to all that were known, since the library says nothing more once nobody answers.
    /// Else two nodes that take each other for down would do so for as long as their connection lasts.
    fn announce_to_all(&mut self, now: MonoTime) {
        if self.announced.is_empty() {
            self.alarms
                .set(now.plus(REANNOUNCE_INTERVAL), SwimTimer::Reannounce);
        }
        let me = self.identity().node;
        // An earlier life of this node may be among them.
        let known = self.reported.values().filter(|(id, _)| id.node != me);
        let known = known.map(|(id, _)| (id.node, (id.clone(), 0)));
        self.announced.extend(known);
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.foca.iter_members().any(|it| it.id().node == node)
    }

    fn suspect(&mut self, now: MonoTime, node: NodeId, out: &mut FocaOutput) {
        let mut members = self.foca.iter_members();
        let alive = members.find(|it| it.id().node == node && it.state() == State::Alive);
        let Some((id, incarnation)) = alive.map(|it| (it.id().clone(), it.incarnation())) else {
            return;
        };
        drop(members);
        let suspect = Member::new(id.clone(), incarnation, State::Suspect);
        self.run_foca(
            |foca, out| foca.apply_many(std::iter::once(suspect), true, out),
            out,
        );
        let at = now.plus(self.config.suspicion_timeout);
        self.alarms
            .set(at, SwimTimer::SuspicionTimeout(id, incarnation));
    }

    fn leave(&mut self, out: &mut FocaOutput) {
        self.run_foca(|foca, out| foca.leave_cluster(out), out);
        self.alarms.clear();
        self.announced.clear();
        out.timers.clear();
        self.left = true;
    }

    fn on_timer(&mut self, now: MonoTime, alarm: SwimTimer, out: &mut FocaOutput) {
        match alarm {
            SwimTimer::Foca(timer) => self.run_foca(|foca, out| foca.handle_timer(timer, out), out),
            SwimTimer::Reannounce => self.reannounce(now, out),
            SwimTimer::SuspicionTimeout(id, incarnation) => {
                let accused = Member::new(id, incarnation, State::Suspect);
                if self.foca.iter_members().any(|it| *it == accused) {
                    let down = Member::new(accused.id().clone(), incarnation, State::Down);
                    self.run_foca(
                        |foca, out| foca.apply_many(std::iter::once(down), true, out),
                        out,
                    );
                }
            }
        }
    }

    /// Has the library do something that our own input cannot make fail: it fails if an identity
    /// does not fit into a packet, or a probe was cut off, which it then starts anew by itself.
    fn run_foca(
        &mut self,
        act: impl FnOnce(
            &mut Foca<MemberId, PostcardCodec, SplitMix64, foca::NoCustomBroadcast>,
            &mut FocaOutput,
        ) -> Result<(), foca::Error>,
        out: &mut FocaOutput,
    ) {
        if act(&mut self.foca, out).is_err() {
            count(&mut self.dropped.invalid);
        }
    }

    fn set_timers(&mut self, now: MonoTime, out: &mut FocaOutput) {
        for (after, timer) in out.timers.drain(..) {
            self.alarms.set(now.plus(after), SwimTimer::Foca(timer));
        }
    }

    /// All that came of a step, and how the members have changed.
    fn effects(&mut self, out: FocaOutput) -> Vec<SwimEffect> {
        // When the time of a suspect that has answered is over, the library leaves it alive and yet
        // tells it that it is dead, upon which it would come back under a new identity.
        let is_lively = |to: &MemberId| self.foca.iter_members().any(|it| it.id() == to);
        let mut sends = out.sends;
        sends.retain(|(to, bytes)| !(packet::is_down_notice(bytes) && is_lively(to)));
        let sends = sends.into_iter();
        let mut effects: Vec<_> = sends
            .map(|(to, bytes)| SwimEffect::Send { to, bytes })
            .collect();
        for member in self.foca.iter_membership_state() {
            let liveness = liveness(member.state());
            let told = self.reported.get(&member.id().node);
            let before = told.map(|(_, liveness)| *liveness);
            if told.is_some_and(|(id, it)| id == member.id() && *it == liveness) {
                continue;
            }
            let identity = member.id().clone();
            self.reported
                .insert(identity.node, (identity.clone(), liveness));
            effects.extend(transition_effects(before, liveness, identity));
        }
        // What the library has forgotten is forgotten here too.
        if self.reported.len() > self.foca.iter_membership_state().len() {
            let known = self.foca.iter_membership_state();
            let known: BTreeSet<NodeId> = known.map(|member| member.id().node).collect();
            self.reported.retain(|node, _| known.contains(node));
        }
        effects.extend(out.notifications);
        effects.extend(self.alarms.next_at().map(SwimEffect::WakeAt));
        effects
    }
}

/// What to tell of a member that was `before` and is `after`, perhaps under another identity.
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

const fn count(counter: &mut u64) {
    *counter = counter.saturating_add(1);
}
