//! Policy files that reach the nodes at different times, amid an admin's changes, rollbacks,
//! restarts and removals. All nodes but one follow their files.
//!
//! Somebody has asked for a change when an admin applies it, or when a newly published file reaches
//! the first follower. Each such change must create one version, and nothing else may (C4).

use std::collections::BTreeMap;
use std::time::Duration;

use rand::{random_bool, random_range};
use ratelimit_core::protocol::admin::NodeCommand;
use ratelimit_core::types::Slot;

use crate::hardware::network::{MachineId, machine_at};
use crate::machine::Crash;
use crate::recorder::{count, has_violation, violation};
use crate::time::{Millis, SECOND};
use crate::workloads::limit_types::choose;
use crate::world::World;

const NODES: MachineId = 4;

/// Leaves room for the last steps, so that every late file is still among the 20 kept versions.
const RANDOM_VERSIONS: usize = 14;

/// Nodes repeat what is left to do every second.
const QUIET_PERIOD: Millis = 1200;

/// Stands for a policy set, which has one policy with a limit of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Set(u32);

impl Set {
    fn limit(self) -> String {
        format!("\"{}/s\"", self.0 + 1)
    }

    fn text(self) -> String {
        format!("[policy.api]\nlimit = {}\n", self.limit())
    }
}

struct Deployment {
    world: World,
    non_follower: MachineId,
    /// The files that have been published to the followers, in order.
    published: Vec<Set>,
    /// How many of those each follower has received.
    received: BTreeMap<MachineId, usize>,
    /// The versions that somebody has asked for, in order.
    versions: Vec<Set>,
    last_new_set: Set,
}

pub(crate) fn run() {
    let mut deployment = Deployment::start();
    while deployment.versions.len() < RANDOM_VERSIONS && !has_violation() {
        deployment.random_step();
    }
    for id in deployment.followers() {
        deployment.deliver_backlog(id);
    }
    deployment.shrink_to_one_node();
}

impl Deployment {
    fn start() -> Self {
        let first = Set(0);
        let non_follower = random_range(1..=NODES);
        let world = World::start(NODES, &first.text(), move |options| {
            options.follow_policies = machine_at(options.listen) != non_follower;
        });
        let followers = (1..=NODES).filter(|&id| id != non_follower);
        Self {
            world,
            non_follower,
            published: vec![first],
            received: followers.map(|id| (id, 1)).collect(),
            versions: vec![first],
            last_new_set: first,
        }
    }

    fn random_step(&mut self) {
        let new = self.new_set();
        match random_range(0..12) {
            0 => self.publish(new),
            1 => self.publish(choose(&self.versions)),
            2 => self.apply(new),
            3 => self.apply(choose(&self.versions)),
            4 | 5 => {
                count("policy files: a bad file is rolled back");
                let good = self.active();
                self.publish(new);
                self.apply(good);
            }
            6 | 7 => {
                count("policy files: a file repeats a change that is then rolled back");
                let good = self.active();
                self.apply(new);
                self.publish(new);
                self.apply(good);
            }
            8 => self.deliver_backlog(choose(&self.followers())),
            9 => self.write_file(self.non_follower, new),
            10 => self.reload(choose(&self.world.machines())),
            _ => self.restart(choose(&self.world.machines())),
        }
        self.check("a random step");
    }

    /// Loses and removes the nodes one by one. The last one's file is out of date.
    fn shrink_to_one_node(&mut self) {
        let last_change = self.new_set();
        self.apply(last_change);
        while self.world.machines().len() > 1 && !has_violation() {
            self.lose_and_remove(choose(&self.world.machines()));
            self.restart(choose(&self.world.machines()));
        }

        let survivor = self.world.machines()[0];
        self.reload(survivor);
        let edit = self.new_set();
        if survivor == self.non_follower {
            self.write_file(survivor, edit);
        } else {
            self.publish(edit);
        }
        self.restart(survivor);
    }

    // What people ask for.

    /// Publishes a file, which reaches one follower for now.
    fn publish(&mut self, set: Set) {
        if self.published.last() == Some(&set) {
            return;
        }
        let first = choose(&self.followers());
        self.deliver_backlog(first);
        self.published.push(set);
        self.expect(set);
        self.deliver_backlog(first);
    }

    /// An admin's change or rollback.
    fn apply(&mut self, set: Set) {
        let builder = self.world.client_of(&[choose(&self.world.machines())]);
        self.world.run_task(async move {
            let connecting = builder.timeout(Duration::from_secs(30)).connect_admin();
            let admin = Box::pin(connecting).await.expect("the node is up");
            let applied = admin.apply_policies(&set.text()).await;
            applied.expect("the cluster is healthy");
        });
        self.expect(set);
        self.check("an admin's change");
    }

    fn expect(&mut self, set: Set) {
        if set != self.active() {
            self.versions.push(set);
        }
    }

    // What must change nothing by itself.

    fn deliver_backlog(&mut self, id: MachineId) {
        while let Some(&set) = self.published.get(self.received[&id]) {
            self.received.entry(id).and_modify(|count| *count += 1);
            self.write_file(id, set);
        }
    }

    /// Replaces a node's file, sometimes while the node is down.
    fn write_file(&mut self, id: MachineId, set: Set) {
        tracing::info!("the file of node {id} becomes {set:?}");
        self.world.write_policy_file(id, &set.text());
        if random_bool(0.2) {
            self.restart(id);
        } else {
            self.reload(id);
        }
    }

    fn reload(&mut self, id: MachineId) {
        self.world.reload_policy_file(id);
        self.check(&format!("node {id} has read its file"));
    }

    fn restart(&mut self, id: MachineId) {
        let crash = choose(&[Crash::Kill, Crash::PowerLoss]);
        self.world.crash(id, crash);
        self.world.start_node(id);
        self.world.settle();
        self.check(&format!("node {id} has restarted"));
    }

    fn lose_and_remove(&mut self, id: MachineId) {
        let lost = self.world.node_id(id).expect("the node has started");
        self.world.destroy(id);
        self.received.remove(&id);
        for _ in 0..4 {
            self.world.run_for(3 * SECOND);
            for other in self.world.machines() {
                let remove = NodeCommand::Remove { node: lost.0 };
                self.world.command(other, remove);
            }
        }
        self.world.settle();
        self.check(&format!("node {id} was removed"));
    }

    // Checks.

    /// Checks that all nodes get the last version that was asked for, and keep it.
    fn check(&mut self, event: &str) {
        let expected = self.versions.len() as u64;
        let set = self.active();
        let catalog = |world: &World, id| Some(world.node(id)?.cluster.catalog.current());
        let has_caught_up = |world: &World| {
            let mut copies = world.machines().into_iter().map(|id| catalog(world, id));
            let is_everywhere =
                copies.all(|copy| copy.is_some_and(|it| it.version().0 >= expected));
            is_everywhere && world.is_served(Slot::SYSTEM)
        };
        if !self.world.run_until(20 * SECOND, has_caught_up) {
            violation("liveness", format!("after {event}, {set:?} is not applied"));
        }
        self.world.run_for(QUIET_PERIOD);

        let machines = self.world.machines().into_iter();
        for copy in machines.filter_map(|id| catalog(&self.world, id)) {
            let active = copy.active_policies();
            if active.version != expected || !active.text.contains(&set.limit()) {
                let details = format!("after {event}, {active:?} has replaced {set:?}");
                violation("C4: no change is undone unasked", details);
            }
        }
    }

    fn active(&self) -> Set {
        *self.versions.last().expect("there is an initial version")
    }

    fn followers(&self) -> Vec<MachineId> {
        self.received.keys().copied().collect()
    }

    const fn new_set(&mut self) -> Set {
        self.last_new_set.0 += 1;
        self.last_new_set
    }
}
