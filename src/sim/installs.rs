//! States that come, are served, and go: install (T6), serve (T8), drop (R8).

use super::disk::Write;
use super::judge::Fact;
use super::machine::{Held, Serving, node_id, node_of};
use super::mutations::Mutation;
use super::queue::{AfterSync, NodeEvent};
use super::state::SlotState;
use super::world::{MS, World};
use crate::algorithm::SlotClock;
use crate::cluster::consensus::{ConsensusEvent, DataSource, SlotInstall, TaskId};
use crate::types::{Epoch, Position, Replicas, Slot, SlotConfig, SlotSet};

impl World {
    pub(super) fn install(
        &mut self,
        node: usize,
        task: TaskId,
        epoch: Epoch,
        slots: &[SlotInstall],
    ) {
        if self.accident(node, ("crash before write", "install")) {
            return;
        }
        let installs: Vec<_> = slots
            .iter()
            .filter_map(|it| Some((it.slot, it.acceptor_state, self.new_state(node, epoch, it)?)))
            .collect();
        let lost = |slot: Slot| {
            let mut lost = slots.iter().filter(|it| it.source == DataSource::Lost);
            lost.any(|it| it.slot == slot)
        };
        for (slot, _, state) in &installs {
            let (slot, state) = (*slot, state.clone());
            self.judge_position(node, slot, state.at);
            let all = epoch.node == node_id(node) && !lost(slot);
            self.see(&Fact::Held {
                slot,
                state: &state,
                all,
            });
            if let Some(process) = self.process(node) {
                process.held.insert(slot, Held::resting(state));
            }
        }
        let registers: Vec<_> = installs.iter().map(|it| (it.0, it.1)).collect();
        let after = AfterSync::Report(ConsensusEvent::Installed { task }, registers.clone());
        if self.mutated(Mutation::ConfigurationBeforeInstall) {
            self.machines[node].disk.write(Write::Registers(registers));
            self.sync(node, after);
            let states = installs.into_iter().map(|it| (it.0, it.2)).collect();
            self.plan_node(node, 400 * MS, NodeEvent::LateInstall(states));
            return;
        }
        let early: Vec<Slot> = installs.iter().map(|it| it.0).collect();
        self.machines[node].disk.write(Write::Install(installs));
        if self.accident(node, ("crash before sync", "install")) {
            return;
        }
        self.sync(node, after);
        if self.mutated(Mutation::ServeBeforeChosen) {
            for slot in early {
                self.serve_early(node, slot, epoch);
            }
        }
    }

    /// R2: what a state has taken in may be acknowledged, so none of the same reign that has less may
    /// replace it. (What a power loss costs is gone before a life begins, and this looks at one life.)
    fn judge_position(&mut self, node: usize, slot: Slot, new: Position) {
        let held = self.process(node).and_then(|it| it.held.get(&slot));
        let Some(old) = held.map(|it| it.state.at) else {
            return;
        };
        if new.epoch == old.epoch && new.index < old.index {
            let (epoch, from, to) = (new.epoch, old.index, new.index);
            let what = format!(
                "slot {slot} at node {node} goes back from {from} to {to} in epoch {epoch}"
            );
            self.judge
                .report(self.now, "data never goes backwards within an epoch", what);
        }
    }

    /// Mutation: serves what is not chosen yet.
    fn serve_early(&mut self, node: usize, slot: Slot, epoch: Epoch) {
        let register = self
            .process(node)
            .map(|it| it.ownership.acceptor_state(slot));
        let base = register.and_then(|it| it.chosen);
        if let Some(base) = base.filter(|_| epoch.node == node_id(node)) {
            let chosen = SlotConfig {
                version: base.version + 1,
                epoch,
                owner: node_id(node),
                replicas: base.replicas,
            };
            self.serve(node, slot, chosen);
        }
    }

    /// T5: a state from which a reign of `ballot` is to be made. Where no majority of the slot's replicas is
    /// complete, it may lack what was not synced when the power failed, but nothing that another one has.
    fn note_source(&mut self, slot: Slot, (at, ballot): (Position, Epoch), base: &Replicas) {
        let machines = base.as_slice().iter();
        let machines = machines.map(|it| &self.machines[node_of(*it)]);
        let complete = machines.clone().filter(|it| it.has_whole(slot)).count();
        if complete >= base.quorum() {
            return;
        }
        self.coverage.note(("rule", "install of truncated data"));
        let others = machines.filter(|it| it.has_synced(slot));
        let others = others.filter_map(|it| it.disk.read().states.get(&slot));
        let others = others.map(|it| it.at).filter(|it| it.epoch < ballot);
        let further = others.max().filter(|it| *it > at);
        if let Some(further) = further {
            let what = format!(
                "slot {slot} of {base:?}: {at:?} was selected, but a replica has {further:?}"
            );
            self.judge
                .report(self.now, "the longest truncated data is selected", what);
        }
        for grant in self.judge.ledger().unsynced_behind(slot, at) {
            let quarantined = false;
            self.see(&Fact::Lost { grant, quarantined });
        }
    }

    /// A state that is taken for lost: what it counted is forgotten. That may be only while no majority
    /// of the slot's replicas has it but for unsynced writes, since they are gone for good or in quarantine.
    fn note_loss(&mut self, slot: Slot, replicas: &Replicas) {
        let nodes = replicas.as_slice().iter();
        let found = nodes.filter(|it| self.machines[node_of(**it)].has_synced(slot));
        let found = found.count();
        if found >= replicas.quorum() {
            let what = format!(
                "slot {slot} of {replicas:?} was declared lost, but {found} replicas have it"
            );
            self.judge.report(
                self.now,
                "data is declared lost only if no quorum has it",
                what,
            );
        }
        self.see(&Fact::Gone { slot });
    }

    /// The state that is to be installed, at its new position.
    fn new_state(&mut self, node: usize, epoch: Epoch, it: &SlotInstall) -> Option<SlotState> {
        let slot = it.slot;
        let mono = self.machines[node].clocks.mono(self.now);
        let window_ms = self.options.policies.longest_window_ms();
        let chosen = self.process(node)?.ownership.acceptor_state(slot).chosen;
        let base = chosen.map(|it| it.replicas).unwrap_or_default();
        if it.source == DataSource::Lost {
            self.note_loss(slot, &base);
        }
        let process = self.process(node)?;
        let state = match it.source {
            DataSource::Local => process.held.get(&slot).map(|held| held.state.clone()),
            DataSource::Fetched => {
                let staged = process.staged.remove(&slot).filter(|staged| staged.whole);
                staged.map(|staged| staged.state)
            }
            DataSource::Lost => Some(SlotState {
                quarantined_until: it.clock.plus_ms(window_ms + window_ms / 60 + 1),
                ..SlotState::default()
            }),
        };
        let own_clock = process.own_clock.read(mono);
        self.coverage.note(match it.source {
            DataSource::Local => ("rule", "install of local data"),
            DataSource::Fetched => ("rule", "install from a transfer"),
            DataSource::Lost => ("rule", "install after data loss"),
        });
        let Some(mut state) = state else {
            let what = format!("node {node} must install slot {slot} but has no data for it");
            self.judge
                .report(self.now, "data exists before it is installed", what);
            return None;
        };
        if epoch.node == node_id(node) && it.source != DataSource::Lost {
            self.note_source(slot, (state.at, epoch), &base);
        }
        state.become_of(epoch, it.index);
        state.clock = it.clock;
        if it.source == DataSource::Fetched && self.mutated(Mutation::NoClockInHandOff) {
            state.clock = own_clock;
        }
        Some(state)
    }

    /// T8: serves from now on.
    pub(super) fn serve(&mut self, node: usize, slot: Slot, chosen: SlotConfig) {
        let epoch = chosen.epoch;
        let alone = chosen.replicas.quorum() == 1;
        let mono = self.machines[node].clocks.mono(self.now);
        let wall_ms = self.machines[node].clocks.wall_ms(self.now);
        let life = self.machines[node].life;
        let Some(process) = self.process(node) else {
            return;
        };
        let held = process.held.get_mut(&slot);
        let Some(held) = held.filter(|held| held.state.at.epoch == epoch) else {
            let what = format!("node {node} must serve slot {slot} at {epoch} but has no data");
            self.judge
                .report(self.now, "only installed data is served", what);
            return;
        };
        if held.serving.is_some_and(|it| it.epoch == epoch) {
            return;
        }
        let became = process.became.remove(&slot).filter(|it| it.0 == epoch);
        let in_sync = became.map_or_else(Vec::new, |it| it.1);
        process.tracker.start_serving(slot, &chosen, &in_sync);
        if alone {
            process.shared.remove(slot);
        } else {
            process.shared.insert(slot);
        }
        held.has_others = !alone;
        held.followed = false;
        held.serving = Some(Serving {
            epoch,
            clock: SlotClock::new(held.state.clock, mono),
            wall_ms,
        });
        let state = held.state.clone();
        self.see(&Fact::Served {
            node,
            life,
            slot,
            epoch,
            alone,
            state: &state,
        });
        self.report(node);
        self.release(node);
    }

    pub(super) fn drop_states(&mut self, node: usize, slots: &SlotSet) {
        self.stop_following(node, slots);
        let mut gone = Vec::new();
        for slot in slots.iter() {
            let Some(process) = self.process(node) else {
                return;
            };
            process.in_memory.remove(&slot);
            let Some(held) = process.held.remove(&slot) else {
                continue;
            };
            gone.push(slot);
            if held.serving.is_some() {
                self.see(&Fact::Stopped { node, slot });
            }
        }
        if self.mutated(Mutation::TombstoneDeleted) {
            self.machines[node].disk.write(Write::Forget(gone.clone()));
        }
        self.machines[node].disk.write(Write::Drop(gone));
    }
}

#[cfg(test)]
mod tests {
    use super::super::options::Options;
    use super::*;

    /// What is wrong when the first slot of node 0, which founds the cluster, is taken for lost after the
    /// disk of node `gone` is.
    fn wrong_without(gone: usize) -> Option<&'static str> {
        let mut world = World::new(Options::draw(0, 3, false), None, false);
        let slot = world.options.slots[0];
        let chosen = world.machines[0].disk.read().registers[&slot].chosen;
        world.machines[gone].removed = true;
        world.note_loss(slot, &chosen.unwrap().replicas);
        world.judge.violation().map(|it| it.invariant)
    }

    #[test]
    fn a_state_is_lost_only_with_those_who_have_it() {
        let wrong = "data is declared lost only if no quorum has it";
        assert_eq!(wrong_without(1), Some(wrong));
        assert_eq!(wrong_without(0), None);
    }
}
