//! A simulated machine, and a process that runs on it.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quinn::AsyncUdpSocket;
use rand::{random_bool, random_range};
use ratelimit_cluster::consensus::{ConsensusEffect, ConsensusMessage};
use ratelimit_core::runtime::simulation;
use ratelimit_core::runtime::simulation::{
    AdmissionEvent, CommitEvent, EncodingEvent, FanoutEvent, Host, LeaseEvent, ReleaseEvent,
    ReplicaMoveEvent, ResumeEvent, RosterEvent, SettlementEvent, TransferEvent, VerdictEvent,
};
use ratelimit_core::types::{ClusterVersion, MonoTime};
use ratelimit_engine::Engine;
use ratelimit_engine::slots::SlotSource;
use ratelimit_engine::storage::memory::DiskAccess;
use tokio::runtime::{Builder, Runtime};
use tokio::task::LocalSet;

use crate::hardware::cpu::{self, Cpu, Micros};
use crate::hardware::disk::Disk;
use crate::hardware::network::{MachineId, Network};
use crate::invariants::{
    ConsensusChecker, DenialChecker, DrainChecker, History, LimitHistory, ReplicationChecker,
    versions,
};
use crate::recorder;
use crate::time::{self, MIDNIGHT, Millis, now};

/// The bound on the error of every wall clock.
pub(crate) const MAX_CLOCK_ERROR: Millis = 100;

/// Unix time at the start of the run.
const START_OF_RUN: Millis = 1_893_456_000_000 - MIDNIGHT;

/// How much a monotonic clock may run fast or slow, in parts per million. The slot clock tolerates
/// 500.
const MAX_DRIFT_PPM: u64 = 400;

/// What all machines of a run share.
#[derive(Debug, Default)]
pub(crate) struct Environment {
    pub(crate) network: Network,
    pub(crate) consensus: RefCell<ConsensusChecker>,
    pub(crate) replication: RefCell<ReplicationChecker>,
    pub(crate) history: RefCell<History>,
    pub(crate) denials: RefCell<DenialChecker>,
    pub(crate) drains: RefCell<DrainChecker>,
    pub(crate) limit_history: RefCell<LimitHistory>,
    pub(crate) breakpoint: RefCell<Breakpoint>,
    /// The points that any node has reached so far.
    pub(crate) points: RefCell<BTreeSet<String>>,
    /// How many commits were sent to each number of peers.
    pub(crate) commits_by_fanout: RefCell<BTreeMap<usize, usize>>,
    /// The maximum duration of a sync or a blocking read.
    pub(crate) max_disk_latency: Cell<Millis>,
    burst_ends_at: Cell<Millis>,
}

impl Environment {
    /// Makes the clients send at a high rate for a moment. Requests are costly to simulate, and are
    /// most revealing while a fault strikes or a slot moves.
    pub(crate) fn start_burst(&self) {
        self.burst_ends_at.set(now() + 20);
    }

    pub(crate) fn is_in_burst(&self) -> bool {
        now() < self.burst_ends_at.get()
    }
}

/// Waits for any node to reach a point in its code, such as "effect Install" or "disk Sync(Sync)".
#[derive(Debug, Default)]
pub(crate) enum Breakpoint {
    #[default]
    Disabled,
    Armed {
        point: String,
        /// What happens to the node before it gets any further.
        crash: Option<Crash>,
    },
    Hit(MachineId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Crash {
    Kill,
    PowerLoss,
}

/// Why a process does not run for a while.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freeze {
    /// As by `SIGSTOP`. All clocks run on.
    Pause,
    /// The machine sleeps. The clock of its timers stops, but the lease clock runs on.
    Suspend,
}

#[derive(Debug)]
pub(crate) struct Machine {
    id: MachineId,
    environment: Rc<Environment>,
    disk: Rc<RefCell<Disk>>,
    cpu: RefCell<Cpu>,
    /// Whether a process is running. After a crash, the process runs on until the end of its turn,
    /// but can no longer reach the disk or the network.
    is_up: Cell<bool>,
    /// What the release of the running process supports.
    supported_version: Cell<ClusterVersion>,
    boots: Cell<u64>,
    booted_at: Cell<Millis>,
    /// The rate of the monotonic clock.
    nanos_per_milli: u64,
    /// What the wall clock would have shown at the start of the run, with the lowest error.
    wall_base: Cell<Millis>,
    wall_offset_ms: Cell<i64>,
    /// Between 0 and twice [`MAX_CLOCK_ERROR`].
    wall_error: Cell<Millis>,
    /// The rate of the timers and of the lease clock, in percent of true time.
    clock_speed: Cell<u64>,
    /// The kind of the latest freeze.
    freeze: Cell<Freeze>,
    frozen_until: Cell<Millis>,
    /// How long the machine has been suspended in all.
    suspended_for: Cell<Millis>,
    write_latency: Cell<Millis>,
    /// When the writes so far end. A turn cannot be interrupted, so the monotonic clock jumps to
    /// this time, and the process then misses its turns until true time has caught up.
    writing_until: Cell<Millis>,
}

impl Machine {
    pub(crate) fn new(id: MachineId, environment: &Rc<Environment>) -> Rc<Self> {
        Rc::new(Self {
            id,
            environment: Rc::clone(environment),
            disk: Rc::new(RefCell::new(Disk::new())),
            cpu: RefCell::default(),
            is_up: Cell::new(false),
            supported_version: Cell::new(ClusterVersion::NEWEST),
            boots: Cell::new(0),
            booted_at: Cell::new(now()),
            nanos_per_milli: 1_000_000 - MAX_DRIFT_PPM + random_range(0..=2 * MAX_DRIFT_PPM),
            wall_base: Cell::new(START_OF_RUN - MAX_CLOCK_ERROR),
            wall_offset_ms: Cell::new(0),
            wall_error: Cell::new(MAX_CLOCK_ERROR),
            clock_speed: Cell::new(100),
            freeze: Cell::new(Freeze::Pause),
            frozen_until: Cell::new(0),
            suspended_for: Cell::new(0),
            write_latency: Cell::new(0),
            writing_until: Cell::new(0),
        })
    }

    pub(crate) const fn disk(&self) -> &Rc<RefCell<Disk>> {
        &self.disk
    }

    pub(crate) fn is_up(&self) -> bool {
        self.is_up.get()
    }

    /// Kills the running process, if there is one, and possibly cuts the power too.
    pub(crate) fn crash(&self, crash: Crash) {
        self.is_up.set(false);
        self.close_sockets();
        let mut history = self.environment.history.borrow_mut();
        history.record_exit();
        match crash {
            Crash::Kill => self.disk.borrow_mut().detach(),
            Crash::PowerLoss => {
                history.record_lost_writes(self.id, self.disk.borrow_mut().lose_power());
                self.boots.set(self.boots.get() + 1);
                self.booted_at.set(now());
            }
        }
    }

    pub(crate) fn close_sockets(&self) {
        self.environment.network.close_sockets(self.id);
    }

    /// Call this before a process starts.
    pub(crate) fn set_clock_speed(&self, percent: u64) {
        self.clock_speed.set(percent);
    }

    /// Call this before a process starts.
    pub(crate) fn set_supported_version(&self, version: ClusterVersion) {
        self.supported_version.set(version);
    }

    /// Limits the machine to thousandths of a core, or with `None` lifts the limit.
    pub(crate) fn set_cpu_quota(&self, millicores: Option<u64>) {
        self.cpu.borrow_mut().set_millicores(millicores);
    }

    /// Makes all work take time: `slowdown` times as long as on a real core.
    pub(crate) fn set_cpu_slowdown(&self, slowdown: u64) {
        self.cpu.borrow_mut().set_slowdown(slowdown);
    }

    /// Makes each write block the whole process for `latency`.
    pub(crate) fn set_write_latency(&self, latency: Millis) {
        self.write_latency.set(latency);
    }

    fn block_for_write(&self) {
        let ends_at = self.now_after_work() + self.write_latency.get();
        self.writing_until.set(ends_at);
        self.hold_packets();
    }

    fn charge(&self, cost: Micros) {
        self.cpu.borrow_mut().charge(cost);
        self.hold_packets();
    }

    /// What the process sends leaves only when its work so far has ended. Otherwise a decision would
    /// arrive before it is made, and a busy node's round trips would be as short as an idle one's.
    fn hold_packets(&self) {
        let work_ends_at = self.now_after_work();
        if work_ends_at > now() {
            self.environment.network.hold_until(self.id, work_ends_at);
        }
    }

    /// True time, as the process experiences it.
    fn now_after_work(&self) -> Millis {
        let busy_until = self.cpu.borrow().busy_until();
        now().max(self.writing_until.get()).max(busy_until)
    }

    /// The process misses its turns for `span`.
    pub(crate) fn freeze(&self, freeze: Freeze, span: Millis) {
        tracing::info!("{freeze:?} of machine {} for {span} ms", self.id);
        recorder::count(&format!("lease holder: {freeze:?}"));
        self.freeze.set(freeze);
        self.frozen_until.set(now() + span);
    }

    /// What the clock of the process's timers should show.
    fn timer_now(&self) -> Millis {
        (now() - self.suspended_for.get()) * self.clock_speed.get() / 100
    }

    /// Steps the wall clock within its error bound, and sometimes far backwards.
    pub(crate) fn step_wall_clock(&self) {
        self.wall_error.set(random_range(0..=2 * MAX_CLOCK_ERROR));
        if random_bool(0.3) {
            self.wall_base
                .set(self.wall_base.get() - random_range(0..100_000));
            self.environment.history.borrow_mut().record_wrong_clock();
        }
    }

    /// Undoes the steps beyond the error bound, as repairing the machine's time service would.
    pub(crate) fn synchronize_wall_clock(&self) {
        self.wall_base.set(START_OF_RUN - MAX_CLOCK_ERROR);
    }

    /// Steps the wall clock forwards. Unlike a random step, this excuses no excess of a quota.
    pub(crate) fn advance_wall_clock(&self, span: Millis) {
        self.wall_base.set(self.wall_base.get() + span);
    }

    /// Puts the wall clock ahead, or with a negative `offset_ms` behind, until this is called
    /// again. That excuses no excess of a quota.
    pub(crate) fn set_wall_clock_offset(&self, offset_ms: i64) {
        self.wall_offset_ms.set(offset_ms);
    }

    fn observe_effect(&self, effect: &ConsensusEffect) {
        let node = self.disk.borrow().node().expect("the node has started");
        self.environment.consensus.borrow_mut().check(node, effect);
        self.charge(cpu::effect_cost(effect));

        if let ConsensusEffect::Install { slots, .. } = effect {
            for install in slots {
                if matches!(install.source, SlotSource::Lost | SlotSource::LostExcept(_)) {
                    self.environment.history.borrow_mut().record_slot_lost();
                }
            }
        }

        match effect {
            ConsensusEffect::WakeAt(_) => {}
            ConsensusEffect::Send { message, .. } => {
                self.reach(format!("send {}", variant_name(message)));
            }
            _ => self.reach(format!("effect {}", variant_name(effect))),
        }
    }

    /// Passes `event` to the [`DrainChecker`], if it is of interest there.
    fn observe_drains(&self, event: &dyn Any) {
        let node = || self.disk.borrow().node().expect("the node has started");
        let mut drains = self.environment.drains.borrow_mut();
        if let Some(engine) = event.downcast_ref::<Arc<Engine>>() {
            drains.on_start(engine.info().node);
        } else if let Some(entry) = event.downcast_ref::<RosterEvent>() {
            drains.on_entry_stored(node(), entry);
        } else if event.is::<ResumeEvent>() {
            drains.on_resumed(node());
        } else if let Some(event) = event.downcast_ref::<ReplicaMoveEvent>() {
            drains.check_move(node(), event);
        }
    }

    /// Records that the node has reached `point`, and triggers the breakpoint if it is set there.
    fn reach(&self, point: String) {
        recorder::count(&point);
        if point == "send Prepare" {
            self.environment.start_burst();
        }

        let mut breakpoint = self.environment.breakpoint.borrow_mut();
        if let Breakpoint::Armed {
            point: armed,
            crash,
        } = &*breakpoint
            && *armed == point
        {
            tracing::info!("breakpoint hit: {point}, crash {crash:?}");
            if let Some(crash) = *crash {
                recorder::count(&format!("crash at {point}"));
                self.crash(crash);
            }
            *breakpoint = Breakpoint::Hit(self.id);
        }
        self.environment.points.borrow_mut().insert(point);
    }
}

impl Host for Machine {
    fn mono_now(&self) -> MonoTime {
        const UPTIME_AT_START: Millis = 60_000;
        time::record_read();
        let uptime = UPTIME_AT_START + self.now_after_work() - self.booted_at.get();
        MonoTime::from_ns(uptime * self.nanos_per_milli)
    }

    fn wall_now_ms(&self) -> u64 {
        let wall_ms = self.wall_base.get() + self.wall_error.get() + now();
        wall_ms.saturating_add_signed(self.wall_offset_ms.get())
    }

    fn boot_now_ms(&self) -> u64 {
        now() - self.booted_at.get()
    }

    fn lease_clock(&self) -> Duration {
        let true_micros = now() * 1000;
        Duration::from_micros(true_micros * self.clock_speed.get() / 100)
    }

    fn cpu_time(&self) -> Duration {
        Duration::from_micros(self.cpu.borrow().running_time())
    }

    fn cpu_quota(&self) -> Option<u64> {
        self.cpu.borrow().allowed_millicores()
    }

    fn boot_id(&self) -> String {
        format!("{:032x}", self.boots.get())
    }

    fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        if !self.is_up() {
            return Err(io::ErrorKind::NetworkDown.into());
        }
        self.environment.network.bind(self.id, address.port())
    }

    fn disk_latency(&self) -> Duration {
        Duration::from_millis(random_range(0..=self.environment.max_disk_latency.get()))
    }

    fn observe(&self, event: &dyn Any) {
        // These two only ever excuse a response, so they are recorded even after a crash.
        if let Some(event) = event.downcast_ref::<VerdictEvent>() {
            return self.environment.denials.borrow_mut().observe(event);
        }
        if let Some(event) = event.downcast_ref::<SettlementEvent>() {
            let mut denials = self.environment.denials.borrow_mut();
            return denials.record_settlement(event.state);
        }
        if !self.is_up() {
            return;
        }
        if let Some(event) = event.downcast_ref::<EncodingEvent>() {
            // The replication checker encodes and decodes rows too, which is not the node's doing.
            let is_checker_running = self.environment.replication.try_borrow().is_err();
            if !is_checker_running {
                versions::check_encoding(self.id, &self.disk.borrow(), event);
            }
            return;
        }

        if let Some(event) = event.downcast_ref::<AdmissionEvent>() {
            return self.charge(cpu::admission_cost(event));
        }

        self.observe_drains(event);
        if let Some(effect) = event.downcast_ref::<ConsensusEffect>() {
            self.observe_effect(effect);
        } else if let Some(reply) = event.downcast_ref::<ConsensusMessage>() {
            let node = self.disk.borrow().node().expect("the node has started");
            let mut consensus = self.environment.consensus.borrow_mut();
            consensus.check_message(node, reply);
        } else if let Some(engine) = event.downcast_ref::<Arc<Engine>>() {
            self.environment.consensus.borrow_mut().on_recovered(engine);
            let mut denials = self.environment.denials.borrow_mut();
            denials.set_key_secret(&engine.info().key_secret);
        } else if let Some(&TransferEvent::Replaying(slot, epoch)) = event.downcast_ref() {
            let node = self.disk.borrow().node().expect("the node has started");
            self.environment
                .consensus
                .borrow()
                .check_replay(node, slot, epoch);
            self.reach("point replay".to_owned());
        } else if let Some(ReleaseEvent(commit)) = event.downcast_ref() {
            let node = self.disk.borrow().node().expect("the node has started");
            self.environment
                .consensus
                .borrow()
                .check_release(node, commit);
            recorder::count("provisional decision: released");
        } else if let Some(access) = event.downcast_ref::<DiskAccess>() {
            versions::check_write(self.id, &self.disk.borrow(), self.supported_version.get());
            self.disk.borrow_mut().on_access(*access);
            self.charge(cpu::DISK_ACCESS_COST);
            if matches!(access, DiskAccess::Write(_)) {
                self.block_for_write();
            }
            self.reach(format!("disk {access:?}"));
        } else if let Some(restored) = event.downcast_ref() {
            self.disk.replace(Disk::restored(restored));
        } else if let Some(event) = event.downcast_ref::<LeaseEvent>() {
            self.environment.limit_history.borrow_mut().observe(event);
        } else if let Some(&CommitEvent::Taken(slot, position)) = event.downcast_ref() {
            if let Some(erased) = self.environment.history.borrow_mut().erased_mut() {
                erased.on_commit(slot, position.epoch);
            }
        } else if let Some(&FanoutEvent { peers }) = event.downcast_ref() {
            let mut commits = self.environment.commits_by_fanout.borrow_mut();
            *commits.entry(peers).or_default() += 1;
        } else if let Some(point) = event.downcast_ref::<&str>() {
            self.reach(format!("point {point}"));
        }

        // A breakpoint may have crashed the node just now.
        if self.is_up() {
            let history = self.environment.history.borrow();
            let mut replication = self.environment.replication.borrow_mut();
            replication.observe(self.id, event, &history);
        }
    }
}

/// The name of an enum's variant. The fields can be large, and are not formatted.
pub(crate) fn variant_name(value: &impl fmt::Debug) -> String {
    struct FirstWord(String);

    impl fmt::Write for FirstWord {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            text.clone_into(&mut self.0);
            // A derived `Debug` writes the name first. The error stops it there.
            Err(fmt::Error)
        }
    }

    let mut word = FirstWord(String::new());
    write!(word, "{value:?}").ok();
    word.0
}

/// A process: a runtime whose clock advances only when it takes a turn. Dropping it kills it.
pub(crate) struct Process {
    machine: Rc<Machine>,
    /// `None` only while the process is being dropped.
    executor: Option<(LocalSet, Runtime)>,
    /// The time that the runtime's clock shows.
    clock: Millis,
    has_late_timers: Cell<bool>,
}

impl Process {
    pub(crate) fn start(machine: &Rc<Machine>) -> Self {
        machine.is_up.set(true);
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("a runtime without I/O needs no resources");
        Self {
            machine: Rc::clone(machine),
            executor: Some((LocalSet::new(), runtime)),
            clock: machine.timer_now(),
            has_late_timers: Cell::new(false),
        }
    }

    /// The task starts in the process's next turn.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let (tasks, _) = self.executor.as_ref().expect("the process is alive");
        tasks.spawn_local(task);
    }

    /// Makes timers fire a millisecond late from now on, as real ones do. Each turn then starts just
    /// past a tick, and tokio rounds each deadline up to the next one.
    pub(crate) fn make_timers_late(&self) {
        self.has_late_timers.set(true);
    }

    /// Runs all tasks until they wait for the next millisecond. Timers that expired during turns
    /// which the process has missed fire at once, as they do after `SIGCONT`.
    pub(crate) fn take_turn(&mut self) {
        let (tasks, runtime) = self.executor.as_ref().expect("the process is alive");
        if now() < self.machine.frozen_until.get() {
            if self.machine.freeze.get() == Freeze::Suspend {
                self.machine.suspended_for.update(|span| span + 1);
            }
            return;
        }

        let is_busy = now() < self.machine.now_after_work();
        if is_busy || self.machine.cpu.borrow_mut().is_throttled() {
            return;
        }

        // A turn takes a millisecond, so a slow clock skips some.
        let Some(missed) = self.machine.timer_now().checked_sub(self.clock) else {
            return;
        };
        self.clock += missed + 1;
        let lateness = Duration::from_micros(self.has_late_timers.get().into());
        let skipped = Duration::from_millis(missed) + lateness;
        let turn = async {
            if !skipped.is_zero() {
                tokio::time::advance(skipped).await;
            }
            // Tokio rounds this up to its next tick, also if timers are late.
            let rest_of_turn = tokio::time::sleep(Duration::from_micros(500));
            tasks.run_until(rest_of_turn).await;
        };
        let packets = self.machine.environment.network.deliver(self.machine.id);
        self.machine.charge(packets * cpu::PACKET_COST);
        enter(&self.machine, || runtime.block_on(turn));
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let (tasks, runtime) = self.executor.take().expect("the process is alive");
        enter(&self.machine, || {
            let guard = runtime.enter();
            drop(tasks);
            drop(guard);
            drop(runtime);
        });
    }
}

thread_local! {
    static RUNNING: Cell<Option<MachineId>> = const { Cell::new(None) };
}

/// Runs `work` on `machine`.
pub(crate) fn enter<T>(machine: &Rc<Machine>, work: impl FnOnce() -> T) -> T {
    RUNNING.set(Some(machine.id));
    let output = simulation::enter(Rc::<Machine>::clone(machine), work);
    RUNNING.set(None);
    output
}

/// The machine whose turn it is.
pub(crate) fn running() -> Option<MachineId> {
    RUNNING.get()
}
