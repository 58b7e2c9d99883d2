//! The callers of a liveness run: traffic that loads the nodes, and probes by which they are judged.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;

use rand::random_range;
use ratelimit_client::{Client, Routing};
use ratelimit_core::api::Check;
use ratelimit_core::types::Slot;

use crate::hardware::network::MachineId;
use crate::time::{Millis, now, sleep};
use crate::workloads::limit_types::choose;
use crate::world::{CLIENT_MACHINE, World};

const POLICY: &str = "probe";

pub(super) const HOT_KEY: &str = "hot";

/// Batches make the traffic of about 500 checks a second cheap to simulate.
const BATCH_CHECKS: usize = 50;
const BATCH_INTERVAL: Millis = 100;

/// A check that takes longer has waited for a node that is not healthy.
const MAX_LATENCY: Millis = 100;

/// Enough to hit each of 16 slots.
const PROBED_KEYS: u32 = 200;

#[derive(Debug, Clone, Copy)]
enum Skew {
    Even,
    /// Every other check is for one key, as if each request also had a limit for the whole site.
    HotKey(Slot),
    /// All callers send their checks to this node.
    OneEntry(MachineId),
}

/// Checks whose results do not matter.
pub(super) struct Traffic {
    skew: Skew,
    is_running: Rc<Cell<bool>>,
}

impl fmt::Debug for Traffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.skew.fmt(f)
    }
}

impl Traffic {
    /// Starts traffic with a random skew. `hot_slot` is that of [`HOT_KEY`].
    pub(super) fn start(world: &World, hot_slot: Slot) -> Self {
        let hot_key = Skew::HotKey(hot_slot);
        let one_entry = Skew::OneEntry(choose(&world.machines()));
        let skew = choose(&[Skew::Even, hot_key, hot_key, one_entry]);
        let builder = match skew {
            Skew::Even | Skew::HotKey(_) => world.client(),
            Skew::OneEntry(id) => world.client_of(&[id]).routing(Routing::Endpoints),
        };

        let is_running = Rc::new(Cell::new(true));
        let keeps_running = Rc::clone(&is_running);
        world.spawn(async move {
            let client = builder.connect_lazy().expect("the options are valid");
            while keeps_running.get() {
                tokio::task::spawn_local(send_batch(client.clone(), skew));
                sleep(BATCH_INTERVAL).await;
            }
        });
        Self { skew, is_running }
    }

    /// The node that gets clearly more checks than the others, if there is one.
    pub(super) fn busiest(&self, world: &World) -> Option<MachineId> {
        match self.skew {
            Skew::Even => None,
            Skew::HotKey(slot) => world.owner(slot),
            Skew::OneEntry(id) => Some(id),
        }
    }

    pub(super) fn stop(&self) {
        self.is_running.set(false);
    }
}

async fn send_batch(client: Client, skew: Skew) {
    let key = |index: usize| match skew {
        Skew::HotKey(_) if index.is_multiple_of(2) => HOT_KEY.to_owned(),
        _ => random_range(0..PROBED_KEYS).to_string(),
    };
    let keys: Vec<String> = (0..BATCH_CHECKS).map(key).collect();
    let checks = keys.iter().map(|key| Check::new(POLICY, key));
    drop(client.check_batch(checks).await);
}

/// A probe that has failed, or was slow.
#[derive(Debug)]
#[expect(dead_code, reason = "a violation prints the fields")]
pub(super) struct Failure {
    pub(super) slot: Slot,
    entry: MachineId,
    latency: Millis,
    result: String,
}

/// Clients that check one key of each slot a few times a second.
///
/// Each sends all of its checks to one node, its *entry*. The one whose entry is [`CLIENT_MACHINE`]
/// routes them itself. They keep their connections while they are stopped.
pub(super) struct Probes {
    shared: Rc<Shared>,
    /// The entries that have a client.
    started: BTreeSet<MachineId>,
}

struct Shared {
    keys: BTreeMap<Slot, String>,
    /// The entries whose clients are sending.
    active: RefCell<BTreeSet<MachineId>>,
    failures: RefCell<Vec<Failure>>,
}

impl Probes {
    pub(super) fn new(world: &World) -> Self {
        let keys = (0..PROBED_KEYS).map(|number| number.to_string());
        let shared = Shared {
            keys: keys.map(|key| (world.slot_of(&key), key)).collect(),
            active: RefCell::default(),
            failures: RefCell::default(),
        };
        Self {
            shared: Rc::new(shared),
            started: BTreeSet::new(),
        }
    }

    /// Forgets the failures so far, and starts to send to `entries` and to the slots' owners.
    pub(super) fn send_through(&mut self, world: &World, entries: &[MachineId]) {
        self.take_failures();
        for &entry in entries.iter().chain(&[CLIENT_MACHINE]) {
            self.shared.active.borrow_mut().insert(entry);
            if self.started.insert(entry) {
                self.start_client(world, entry);
            }
        }
    }

    pub(super) fn stop(&self) {
        self.shared.active.take();
    }

    pub(super) fn take_failures(&self) -> Vec<Failure> {
        self.shared.failures.take()
    }

    fn start_client(&self, world: &World, entry: MachineId) {
        let builder = if entry == CLIENT_MACHINE {
            world.client()
        } else {
            world.client_of(&[entry]).routing(Routing::Endpoints)
        };
        let shared = Rc::clone(&self.shared);
        world.spawn(async move {
            let client = builder.connect_lazy().expect("the options are valid");
            loop {
                if shared.active.borrow().contains(&entry) {
                    for &slot in shared.keys.keys() {
                        let probe = Rc::clone(&shared).probe(client.clone(), entry, slot);
                        tokio::task::spawn_local(probe);
                    }
                }
                sleep(random_range(100..600)).await;
            }
        });
    }
}

impl Shared {
    async fn probe(self: Rc<Self>, client: Client, entry: MachineId, slot: Slot) {
        let sent_at = now();
        let result = client.check(POLICY, &self.keys[&slot]).await;
        let latency = now() - sent_at;

        let result = result.map(|decision| decision.allowed);
        if latency > MAX_LATENCY || !matches!(result, Ok(true)) {
            self.failures.borrow_mut().push(Failure {
                slot,
                entry,
                latency,
                result: format!("{result:?}"),
            });
        }
    }
}
