use UnfitReason::{LosingPackets, LowDiskSpace, ShortOfCpu, SlowDisk, UntrustedClock};
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Nodes that exchange their reports, and hear of each other's verdicts a round later.
struct Cluster {
    nodes: Vec<Fitness>,
    /// A node's neighbours are the others in its group of this many.
    group_size: u128,
    unfit: BTreeMap<NodeId, UnfitReason>,
    now: MonoTime,
}

impl Cluster {
    fn new(size: u128) -> Self {
        let mut cluster = Self {
            nodes: (0..size).map(NodeId).map(Fitness::new).collect(),
            group_size: size,
            unfit: BTreeMap::new(),
            now: MonoTime::default(),
        };
        cluster.run(5, healthy);
        cluster
    }

    /// `afflict` edits each node's healthy observation. Returns the nodes that end up unfit.
    fn run(
        &mut self,
        rounds: u32,
        afflict: impl Fn(u128, &mut Observation),
    ) -> Vec<(u128, UnfitReason)> {
        for _ in 0..rounds {
            self.now = self.now.plus(SECOND);
            let announced = std::mem::take(&mut self.unfit);
            for (me, node) in (0..).zip(&mut self.nodes) {
                let first = me - me % self.group_size;
                let group = first..first + self.group_size;
                let mut observed = Observation {
                    peers: group.filter(|&id| id != me).map(NodeId).collect(),
                    clock: ClockVerdict::Trusted,
                    unfit: announced.clone(),
                    ..Observation::default()
                };
                observed.stalls.elapsed = SECOND;
                afflict(me, &mut observed);
                let verdict = node.update(observed, self.now);
                self.unfit.extend(verdict.map(|why| (NodeId(me), why)));
            }

            let reports: Vec<_> = self.nodes.iter().map(Fitness::report).collect();
            for node in &mut self.nodes {
                for (from, &report) in (0..).zip(&reports) {
                    node.on_report(NodeId(from), report);
                }
            }
        }
        self.unfit.iter().map(|(id, &why)| (id.0, why)).collect()
    }

    /// Starves the first node until it leaves, and returns for how many seconds it stays out.
    fn relapse(&mut self) -> u32 {
        assert_eq!(self.run(11, stalling(&[500, 0, 0])), [(0, ShortOfCpu)]);
        (1..1000).find(|_| self.run(1, healthy).is_empty()).unwrap()
    }
}

const fn healthy(_: u128, _: &mut Observation) {}

fn pick<T: Copy>(values: &[T], node: u128) -> T {
    values[usize::try_from(node).unwrap()]
}

/// Each node waits for the CPU for so many milliseconds in every second.
fn stalling(ms: &[u64]) -> impl Fn(u128, &mut Observation) {
    |me, observed| observed.stalls.cpu = Duration::from_millis(pick(ms, me))
}

fn with_free_bytes(free: [u64; 3]) -> impl Fn(u128, &mut Observation) {
    move |me, observed| {
        observed.disk_space = Some(DiskSpace {
            free_bytes: pick(&free, me),
            watermark_bytes: 1000,
        });
    }
}

#[test]
fn only_a_node_whose_peers_hear_each_other_well_is_blamed_for_packet_loss() {
    type IsLossy = fn(u128, u128) -> bool;
    let cases: [(&str, u128, IsLossy, &[u128]); 7] = [
        ("one of three", 3, |a, _| a == 0, &[0]),
        ("two of five", 5, |a, _| a <= 1, &[0, 1]),
        ("one link", 3, |a, b| (a, b) == (0, 1), &[]),
        ("a pair", 2, |_, _| true, &[]),
        ("all links", 5, |_, _| true, &[]),
        ("between two halves", 4, |a, b| a / 2 != b / 2, &[]),
        ("between all zones", 6, |a, b| a / 2 != b / 2, &[]),
    ];
    for (case, size, is_lossy, expected) in cases {
        let unfit = Cluster::new(size).run(15, |me, observed| {
            let mut lossy = observed.peers.clone();
            lossy.retain(|peer| is_lossy(me.min(peer.0), me.max(peer.0)));
            observed.hears_peers_badly = 2 * lossy.len() > observed.peers.len();
            observed.lossy_links = lossy;
        });
        let expected: Vec<_> = expected.iter().map(|&id| (id, LosingPackets)).collect();
        assert_eq!(unfit, expected, "{case}");
    }
}

#[test]
fn a_node_leaves_shortly_before_it_refuses_keys_if_its_peers_have_more_room() {
    for (free, leaves) in [
        ([2250, 9000, 9000], false),
        ([2249, 9000, 9000], true),
        ([0, 2250, 2250], true),
        ([2200, 2300, 2300], false),
        ([0, 0, 9000], false),
    ] {
        let unfit = Cluster::new(3).run(5, with_free_bytes(free));
        let expected = Vec::from_iter(leaves.then_some((0, LowDiskSpace)));
        assert_eq!(unfit, expected, "{free:?}");
    }
}

#[test]
fn only_a_wrong_clock_among_trusted_ones_is_a_sickness() {
    use ClockVerdict::{Trusted, Undecided, Wrong};
    for (clocks, leaves) in [
        ([Wrong, Trusted, Trusted], true),
        ([Undecided, Trusted, Trusted], false),
        ([Wrong, Undecided, Undecided], false),
        ([Wrong, Wrong, Wrong], false),
    ] {
        let unfit = Cluster::new(3).run(5, |me, observed| observed.clock = pick(&clocks, me));
        let expected = Vec::from_iter(leaves.then_some((0, UntrustedClock)));
        assert_eq!(unfit, expected, "{clocks:?}");
    }
}

#[test]
fn a_node_must_stall_much_more_than_all_of_its_peers_for_ten_seconds() {
    for (ms, seconds, leaves) in [
        ([500, 0, 0], 10, false),
        ([500, 0, 0], 11, true),
        ([100, 0, 0], 60, false),
        ([800, 300, 0], 60, true),
        ([600, 300, 0], 60, false),
        ([900, 900, 900], 60, false),
    ] {
        let mut cluster = Cluster::new(3);
        cluster.run(seconds, stalling(&ms));
        let expected = Vec::from_iter(leaves.then_some((0, ShortOfCpu)));
        assert_eq!(cluster.run(15, healthy), expected, "{ms:?}, {seconds} s");
    }
}

#[test]
fn a_node_that_waits_for_the_cpu_stays_only_if_it_has_more_work_and_is_saturated() {
    for (checks, is_saturated, leaves) in [
        ([3000, 1000, 1000], true, false),
        ([3000, 1000, 1000], false, true),
        ([1100, 1000, 1000], true, true),
        ([500, 1000, 1000], true, true),
        ([64, 0, 0], true, true),
    ] {
        let unfit = Cluster::new(3).run(30, |me, observed| {
            stalling(&[500, 0, 0])(me, observed);
            observed.checks = pick(&checks, me);
            observed.is_saturated = is_saturated;
        });
        let expected = Vec::from_iter(leaves.then_some((0, ShortOfCpu)));
        assert_eq!(unfit, expected, "{checks:?}, saturated: {is_saturated}");
    }
}

#[test]
fn one_long_stall_is_no_sickness_but_its_repetition_is() {
    let hang = |me, observed: &mut Observation| {
        if me == 0 {
            observed.stalls.elapsed = 60 * SECOND;
            observed.stalls.disk = 59 * SECOND;
        }
    };
    let mut cluster = Cluster::new(3);
    for healthy_seconds in [20, 15, 15, 15] {
        assert_eq!(cluster.run(1, hang), []);
        assert_eq!(cluster.run(healthy_seconds, healthy), []);
    }
    assert_eq!(cluster.run(1, hang), [(0, SlowDisk)]);
}

#[test]
fn a_symptom_restarts_the_wait_even_without_witnesses() {
    let mut cluster = Cluster::new(3);
    cluster.run(5, with_free_bytes([0, 9000, 9000]));
    cluster.run(25, healthy);
    cluster.run(1, with_free_bytes([0, 0, 0]));
    assert_eq!(cluster.run(29, healthy), [(0, LowDiskSpace)]);
    assert_eq!(cluster.run(1, healthy), []);
}

#[test]
fn the_wait_doubles_with_each_relapse_and_decays_again() {
    let mut cluster = Cluster::new(3);
    let waits = [(); 7].map(|()| cluster.relapse());
    assert_eq!(waits, [30, 60, 120, 240, 480, 600, 600]);

    cluster.run(1200, healthy);
    assert_eq!(cluster.relapse(), 150);
    cluster.run(3600, healthy);
    assert_eq!(cluster.relapse(), 30);
}

#[test]
fn a_slow_node_that_loses_touch_with_its_peers_remains_unfit() {
    let mut cluster = Cluster::new(3);
    cluster.run(11, stalling(&[500, 0, 0]));
    cluster.group_size = 1;
    assert_eq!(cluster.run(100, stalling(&[500, 0, 0])), [(0, ShortOfCpu)]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Nodes that are not neighbours can leave in the same round.
    #[test]
    fn no_two_nodes_stay_out_for_slowness_and_all_return(
        phases in vec((1..25_u32, vec(prop_oneof![Just(0), 0..1000_u64], 6)), 1..8),
    ) {
        let mut cluster = Cluster::new(6);
        cluster.group_size = 3;
        let mut previous = 0;
        for (rounds, ms) in phases {
            for _ in 0..rounds {
                let unfit = cluster.run(1, stalling(&ms)).len();
                prop_assert!(unfit <= 1 || previous == 0, "{previous}, and then {unfit}");
                previous = unfit;
            }
        }
        prop_assert!((0..600).any(|_| cluster.run(1, healthy).is_empty()));
    }
}
