use ratelimit_core::protocol::admin::ClockHealth::{Off, Skewed, Stepped};

use super::*;

const OK: ClockHealth = ClockHealth::Ok;
const MAX_ERROR_MS: u64 = 5000;
const HOUR_MS: i64 = 3_600_000;

/// Nodes that booted at different times, and whose wall clocks have the given errors.
struct Cluster {
    elapsed_ms: u64,
    errors_ms: Vec<i64>,
    nodes: Vec<ClockTrust>,
}

impl Cluster {
    fn new(max_error_ms: u64, errors_ms: &[i64]) -> Self {
        let mut cluster = Self {
            elapsed_ms: 0,
            errors_ms: errors_ms.to_vec(),
            nodes: Vec::new(),
        };
        for node in 0..errors_ms.len() {
            let mut trust = ClockTrust::new(max_error_ms, cluster.now(node));
            trust.set_peer_count(errors_ms.len() - 1);
            cluster.nodes.push(trust);
        }
        cluster
    }

    fn now(&self, node: usize) -> ClockReading {
        let unix_ms = 1_900_000_000_000 + self.elapsed_ms;
        ClockReading {
            wall_ms: unix_ms.saturating_add_signed(self.errors_ms[node]),
            boot_ms: node as u64 * 86_400_000 + self.elapsed_ms,
        }
    }

    fn send(&mut self, from: usize, to: usize, delay_ms: u64) {
        let report = self.nodes[from].report_for(NodeId(to as u128), self.now(from));
        self.elapsed_ms += delay_ms;
        let now = self.now(to);
        self.nodes[to].on_report(NodeId(from as u128), report, now);
    }

    /// Lets two nodes measure each other. Reports from `a` to `b` take `delay_ms`.
    fn exchange(&mut self, a: usize, b: usize, delay_ms: u64) {
        for _ in 0..2 {
            self.send(a, b, delay_ms);
            self.send(b, a, 1);
        }
    }

    fn exchange_all(&mut self, delay_ms: u64) {
        for a in 0..self.nodes.len() {
            for b in 0..a {
                self.exchange(a, b, delay_ms);
            }
        }
    }

    fn health(&mut self) -> Vec<ClockHealth> {
        let count = self.nodes.len();
        let evaluate = |node| {
            let now = self.now(node);
            self.nodes[node].evaluate(now)
        };
        (0..count).map(evaluate).collect()
    }
}

#[test]
fn a_step_of_more_than_twice_the_error_is_not_trusted_until_it_is_undone() {
    for (step_ms, expected) in [
        (10_000, OK),
        (-10_000, OK),
        (10_020, Stepped),
        (-10_020, Stepped),
    ] {
        let mut node = Cluster::new(MAX_ERROR_MS, &[0]);
        node.errors_ms[0] = step_ms;
        assert_eq!(node.health(), [expected], "{step_ms}");
        node.elapsed_ms += 86_400_000;
        assert_eq!(node.health(), [expected], "{step_ms}, a day later");
        node.errors_ms[0] = 0;
        assert_eq!(node.health(), [OK], "{step_ms}, undone");
    }
}

#[test]
fn small_steps_add_up_only_if_they_are_faster_than_drift() {
    for (interval_ms, expected) in [(3_600_000, OK), (1000, Stepped)] {
        let mut node = Cluster::new(MAX_ERROR_MS, &[0]);
        for _ in 0..20 {
            node.elapsed_ms += interval_ms;
            node.errors_ms[0] += 1000;
            node.health();
        }
        assert_eq!(node.health(), [expected], "{interval_ms}");
    }
}

#[test]
fn a_clock_is_trusted_only_if_it_is_with_the_majority() {
    let cases: [(&[i64], &[ClockHealth]); 7] = [
        (&[-5000, 5000], &[OK, OK]),
        (&[-5000, 5020], &[Skewed, Skewed]),
        (&[0, 0, HOUR_MS], &[OK, OK, Skewed]),
        (&[0, 0, -HOUR_MS], &[OK, OK, Skewed]),
        (&[-HOUR_MS, 0, HOUR_MS], &[Skewed; 3]),
        (&[0, 0, HOUR_MS, HOUR_MS], &[Skewed; 4]),
        (&[0, 0, 0, HOUR_MS, HOUR_MS], &[OK, OK, OK, Skewed, Skewed]),
    ];
    for (errors_ms, expected) in cases {
        let mut cluster = Cluster::new(MAX_ERROR_MS, errors_ms);
        cluster.exchange_all(1);
        assert_eq!(cluster.health(), expected, "{errors_ms:?}");
    }
}

#[test]
fn delayed_reports_cause_no_false_alarm() {
    for delay_ms in [0, 100, 60_000] {
        let mut cluster = Cluster::new(0, &[0, 0]);
        cluster.exchange_all(delay_ms);
        assert_eq!(cluster.health(), [OK, OK], "{delay_ms}");

        // The wrong peer does not outvote a peer whose measurement is vague.
        let mut cluster = Cluster::new(0, &[0, 0, HOUR_MS]);
        cluster.exchange_all(delay_ms);
        assert_eq!(cluster.health(), [OK, OK, Skewed], "{delay_ms}");
    }
}

#[test]
fn a_step_is_accepted_once_a_majority_confirms_it() {
    let mut cluster = Cluster::new(MAX_ERROR_MS, &[HOUR_MS, 0, 0, 0, 0]);
    cluster.errors_ms[0] = 0;
    cluster.exchange(0, 1, 1);
    assert_eq!(cluster.health()[0], Stepped, "two of five");
    cluster.exchange(0, 2, 60_000);
    assert_eq!(cluster.health()[0], Stepped, "a vague measurement");
    cluster.exchange(0, 2, 1);
    assert_eq!(cluster.health()[0], OK);
    cluster.nodes[0].on_disconnected(NodeId(2));
    assert_eq!(cluster.health()[0], OK, "the new time stays accepted");
}

#[test]
fn earlier_measurements_do_not_confirm_a_step() {
    let mut cluster = Cluster::new(MAX_ERROR_MS, &[0, 0]);
    cluster.exchange_all(1);
    cluster.errors_ms[0] = HOUR_MS;
    assert_eq!(cluster.health()[0], Stepped);
    cluster.nodes[0].on_disconnected(NodeId(1));
    cluster.errors_ms[0] = 0;
    assert_eq!(cluster.health()[0], OK, "stepping back needs no peer");
}

#[test]
fn a_skewed_clock_is_not_trusted_until_its_peer_agrees_or_is_removed() {
    let remedies: [fn(&mut Cluster); 2] = [
        |cluster| cluster.nodes[0].set_peer_count(0),
        |cluster| {
            cluster.errors_ms[1] = 0;
            cluster.exchange_all(1);
        },
    ];
    for remedy in remedies {
        let mut cluster = Cluster::new(MAX_ERROR_MS, &[0, HOUR_MS]);
        cluster.exchange_all(1);
        assert_eq!(cluster.health()[0], Skewed);
        cluster.nodes[0].on_disconnected(NodeId(1));
        assert_eq!(cluster.health()[0], Skewed);
        remedy(&mut cluster);
        assert_eq!(cluster.health()[0], OK);
    }
}

#[test]
fn extreme_reports_do_not_overflow() {
    for value in [i64::MIN, i64::MAX] {
        let mut cluster = Cluster::new(MAX_ERROR_MS, &[0, 0, 0]);
        cluster.exchange_all(1);
        let report = ClockReport {
            boot_ms: value.cast_unsigned(),
            offset_ms: value,
            lag_ms: Some(value),
        };
        let now = cluster.now(0);
        cluster.nodes[0].on_report(NodeId(1), report, now);
        assert_eq!(cluster.health()[0], OK);
    }
}

#[test]
fn a_check_notices_a_step_without_waiting_for_a_tick() {
    let monitor = WallClockMonitor::new(Some(Duration::from_secs(5)));
    let mut now = clock::wall_and_boot_now();
    // A suspend advances both clocks.
    now.wall_ms += 3_600_000;
    now.boot_ms += 3_600_000;
    let time = monitor.trusted_time(now).unwrap();
    assert_eq!((time.unix_ms, time.max_error_ms), (now.wall_ms, 5000));
    now.wall_ms += 3_600_000;
    assert_eq!(monitor.trusted_time(now), None);
}

#[test]
fn a_clock_that_is_off_is_a_problem_only_once_it_is_needed() {
    let monitor = WallClockMonitor::new(None);
    assert_eq!(monitor.health(), OK);
    assert_eq!(monitor.report_for(NodeId(1)), None);
    assert_eq!(monitor.read(), None);
    assert_eq!(monitor.health(), Off);
}

#[test]
fn a_node_without_calendar_quotas_warns_only_once() {
    let [stepped, skewed] = [Stepped, Skewed].map(|health| health.problem().unwrap());
    let mut log = HealthLog::default();
    for (health, is_needed, expected) in [
        (OK, false, None),
        (Stepped, false, Some(LogEntry::Warning(stepped))),
        (OK, false, None),
        (Skewed, false, None),
        (Skewed, true, Some(LogEntry::Error(skewed))),
        (Skewed, true, None),
        (OK, true, Some(LogEntry::Recovered)),
    ] {
        assert_eq!(log.next_entry(health, is_needed), expected);
    }
}

#[test]
fn after_a_reboot_a_clock_is_not_trusted_until_peers_or_the_operator_confirm_it() {
    let mut cluster = Cluster::new(MAX_ERROR_MS, &[0, 0, 2 * HOUR_MS]);
    for node in &mut cluster.nodes {
        node.await_peers();
    }
    assert_eq!(cluster.health(), [Skewed; 3]);
    cluster.exchange_all(1);
    assert_eq!(cluster.health(), [OK, OK, Skewed]);
    assert!(cluster.nodes[0].is_confirmed() && !cluster.nodes[2].is_confirmed());
    assert!(cluster.nodes[2].is_skewed(), "its peers have refuted it");

    let monitor = WallClockMonitor::new(Some(Duration::from_secs(5)));
    assert!(!monitor.read().unwrap().is_confirmed);
    monitor.await_peers();
    assert_eq!(monitor.verdict(), ClockVerdict::Undecided);
    assert_eq!(monitor.read(), None);
    monitor.confirm();
    assert!(monitor.read().unwrap().is_confirmed);
}
