//! Runs the deterministic simulator: random faults, the availability scenarios and the mutations.

use std::collections::BTreeSet;
use std::process::Command;

/// Every mutation, with the arguments under which the simulator catches it quickly, and the start
/// of the names of the invariants that it may break.
#[rustfmt::skip]
const MUTATIONS: &[(&str, &str, &[&str])] = &[
    // Consensus.
    ("promise-not-synced", "--nodes 3", &["I4"]),
    ("owner-ignores-its-promise", "--nodes 3", &["O4"]),
    ("epoch-resumed", "--script stale-replica", &["O5"]),
    ("incomplete-trusted", "--script truncated-replica", &["R5"]),
    ("incomplete-learner-trusted", "--nodes 3 --replicas 1 --faults weight-change,blackout", &["R5"]),
    ("generation-ignored", "--script restored-backup", &["R7"]),
    ("wiped-disk-under-old-id", "--nodes 5 --faults disk-replacement", &["R7", "liveness"]),
    ("tombstone-deleted", "--nodes 3 --replicas 1 --faults kill", &["I4"]),
    ("accepted-ignored", "--script interrupted-failover", &["T4"]),
    ("accepted-taken-as-chosen", "--script interrupted-failover", &["I4"]),
    ("single-complete-replica", "--script truncated-replica", &["T5"]),
    ("truncated-data-trusted", "--script truncated-replica", &["T5"]),
    ("epoch-ignored-in-position", "--script stale-replica", &["T5"]),
    ("clock-of-lower-epoch", "--script stale-replica", &["T5"]),
    ("no-clock-in-hand-off", "--script stale-replica", &["I6"]),
    ("configuration-before-install", "--nodes 3 --faults weight-change", &["T6"]),
    ("quorum-of-new-replicas", "--nodes 3 --replicas 1", &["I4"]),
    ("serve-on-own-acceptance", "--nodes 3 --replicas 3", &["I4"]),
    ("serve-before-chosen", "--nodes 3", &["T8"]),

    // Replication and transfer.
    ("grant-before-quorum", "--nodes 3 --replicas 3 --faults isolation", &["I2", "I5"]),
    ("acknowledged-before-append", "--nodes 3 --replicas 3", &["O3"]),
    ("replicate-below-promise", "--script returning-owner", &["R1"]),
    ("gaps-accepted", "--script broken-link", &["I5", "I2"]),
    ("replicate-onto-older-epoch", "--nodes 3 --replicas 3 --faults kill", &["I5", "I2"]),
    ("dropped-commits-ignored", "--script paused-replica --nodes 4", &["O3"]),
    ("stale-snapshot-installed", "--script delayed-snapshot", &["R2"]),
    ("final-commits-omitted", "--nodes 3 --replicas 1 --faults weight-change", &["T5", "I2"]),
    ("quarantine-not-transferred", "--script moved-quarantine --replicas 1", &["I2", "I5"]),

    // Storage, clocks and clients.
    ("grant-before-write", "--nodes 3 --replicas 1 --faults kill", &["I2"]),
    ("grant-before-sync", "--nodes 3 --replicas 1 --faults power-loss", &["I2"]),
    ("failed-install-ignored", "--script failed-install", &["R2"]),
    ("quarantine-forgotten", "--script moved-quarantine --replicas 1", &["I2"]),
    ("frozen-slot-clock", "--nodes 3 --faults inspection", &["liveness"]),
    ("wall-clock", "--nodes 3 --faults wall-clock-step", &["I6", "I2", "I5", "liveness"]),
    ("negative-downtime-credited", "--nodes 3 --replicas 1 --faults wall-clock-step,power-loss", &["I6", "I2"]),
    ("double-rollback", "--nodes 3 --replicas 1 --faults inspection", &["I2"]),
    ("denials-kept", "--script raised-limit", &["a raised limit"]),

    // Limit types and overrides.
    ("only-first-limit-counts", "--limit-script buckets", &["L1"]),
    ("rate-change-resets-usage", "--limit-script buckets", &["L1"]),
    ("type-change-resets-usage", "--limit-script buckets", &["L1"]),
    ("arrival-time-rounded", "--limit-script buckets", &["L1"]),
    ("refill-refunded", "--limit-script buckets", &["L1"]),
    ("bucket-not-quarantined", "--limit-script lost-counts", &["L1"]),
    ("clock-error-ignored", "--limit-script midnight", &["L2"]),
    ("period-end-moves-earlier", "--limit-script midnight", &["L2"]),
    ("quota-expires-early", "--limit-script midnight", &["L2"]),
    ("clock-step-ignored", "--limit-script stepped-clock", &["L2"]),
    ("clock-skew-ignored", "--limit-script skewed-clock", &["L2"]),
    ("quota-not-quarantined", "--limit-script lost-counts", &["L2"]),
    ("set-usage-frees-other-limits", "--limit-script lost-counts", &["L2"]),
    ("check-ignores-concurrency", "--limit-script abandoned-permit", &["L3"]),
    ("renewal-extends-others", "--limit-script abandoned-permit", &["an abandoned permit"]),
    ("expired-reservation-renewed", "--limit-script abandoned-permit", &["L3"]),
    ("ttl-measured-from-response", "--limit-script paused-holder", &["L3"]),
    ("reservation-not-committed", "--limit-script killed-owner", &["L3"]),
    ("renewal-not-committed", "--limit-script killed-owner", &["L3"]),
    ("concurrency-not-quarantined", "--limit-script lost-counts", &["L3"]),
    ("override-not-synced", "--limit-script stored-override", &["L4"]),
    ("evicted-override-dropped", "--limit-script stored-override", &["L4"]),
    ("override-not-transferred", "--limit-script stored-override", &["L4"]),
    ("file-beats-override", "--limit-script changed-override", &["L4"]),
    ("override-never-expires", "--limit-script changed-override", &["an override expires"]),
    ("override-resets-usage", "--limit-script changed-override", &["L5"]),
    ("reset-clears-override", "--limit-script changed-override", &["L4"]),
    ("denials-cached-until-retry", "--limit-script changed-override", &["L4"]),
    ("block-not-committed", "--limit-script killed-owner", &["L6"]),

    // Leases.
    ("lease-fixed-ttl", "--lease-script two-windows", &["I1"]),
    ("lease-longest-bucket", "--lease-script two-windows", &["I1"]),
    ("lease-takes-all", "--lease-script shared-key", &["L7"]),
    ("rebucket-clips-at-now", "--lease-script slow-holder", &["I1"]),
    ("quarantine-ignores-leases", "--lease-script lost-lease", &["I1"]),
    ("lease-timed-from-response", "--lease-script paused-holder", &["I1"]),
    ("lease-without-drift-margin", "--lease-script slow-holder", &["I1"]),
    ("lease-clock-stops-in-suspend", "--lease-script suspended-holder", &["I1"]),
    ("lease-refunded-twice", "--lease-script shared-key", &["L8"]),
    ("lease-spent-after-refund", "--lease-script shared-key", &["L8"]),
];

/// Each mutation is caught by about one seed in three, or more often.
const MAX_SEEDS_PER_MUTATION: u32 = 40;

/// Returns whether the simulator succeeded, and what it printed.
fn simulate(arguments: &str) -> (bool, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_simulator"))
        .args(arguments.split_whitespace())
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8(text).unwrap())
}

fn assert_passes(arguments: &str) -> String {
    let (passed, output) = simulate(arguments);
    assert!(passed, "tools/simulate {arguments}\n{output}");
    output
}

#[test]
fn random_faults_break_no_invariant() {
    assert_passes("--seeds 12 --jobs 1");
}

#[test]
fn leases_break_no_invariant_under_kills_quarantines_and_window_changes() {
    let faults = "--nodes 3 --faults kill,power-loss,isolation,policy-change";
    let search = "--seeds 3 --jobs 1 --limit-types false --coverage";
    let output = assert_passes(&format!("--leases true {faults} {search}"));
    let mut lines = output.lines();
    let local = lines.find_map(|line| line.strip_suffix("lease: spent locally"));
    let local: u64 = local.unwrap().trim().parse().unwrap();
    assert!(local > 500, "{output}");
}

#[test]
fn a_restored_node_replaces_itself_while_others_crash() {
    let faults = "--nodes 3 --replicas 3 --faults restored-directory,kill";
    let output = assert_passes(&format!("{faults} --seeds 2 --jobs 1 --coverage"));
    assert!(output.contains("node: set its directory aside"), "{output}");
}

#[test]
fn a_corrupt_row_on_one_replica_loses_no_override() {
    let faults = "--nodes 3 --replicas 3 --faults corrupt-row,pause --limit-types true";
    let output = assert_passes(&format!("{faults} --seeds 2 --jobs 1 --coverage"));
    assert!(output.contains("fault: CorruptRow"), "{output}");
}

#[test]
fn the_permanent_loss_of_two_replicas_exceeds_no_limit() {
    let faults = "--replicas 3 --faults quorum-loss --limit-types true";
    let output = assert_passes(&format!("{faults} --seeds 2 --jobs 1 --coverage"));
    assert!(output.contains("fault: QuorumLoss"), "{output}");
}

#[test]
fn a_reboot_with_a_wrong_clock_expires_nothing_and_freezes_nothing() {
    assert_passes("--nodes 3 --faults wrong-clock-reboot --limit-types true --seeds 3 --jobs 1");
}

#[test]
fn a_full_queue_is_not_an_outage() {
    let workloads = "--limit-types false --leases false";
    assert_passes(&format!(
        "--nodes 3 --faults full-queue --seed 0 {workloads}"
    ));
}

#[test]
fn a_seed_replays_exactly_with_or_without_a_trace() {
    let run = |arguments| assert_passes(&format!("--nodes 3 --faults kill,pause {arguments}"));
    let traced = run("--seed 1 --trace");
    let untraced = run("--seed 1");
    assert!(traced.lines().count() > 100, "{traced}");
    assert!(traced == run("--seed 1 --trace"), "the traces differ");
    assert!(traced.ends_with(&untraced), "tracing changed the run");
    assert_ne!(untraced, run("--seed 2"));
}

#[test]
fn every_mutation_is_caught() {
    for (name, arguments, invariants) in MUTATIONS {
        // The invariants of the other workloads could break before the expected one.
        let workloads = "--limit-types false --leases false";
        let search = format!("--seeds {MAX_SEEDS_PER_MUTATION} --jobs 1 {workloads}");
        let (_, output) = simulate(&format!("--mutation {name} {arguments} {search}"));
        let is_broken = |invariant| output.contains(&format!("violation of {invariant}"));
        assert!(invariants.iter().any(is_broken), "{name}: {output}");
    }
}

#[test]
fn scripts_pass_without_a_mutation() {
    let plans: BTreeSet<_> = MUTATIONS.iter().map(|row| row.1).collect();
    for arguments in plans.iter().filter(|plan| plan.contains("script ")) {
        assert_passes(&format!("{arguments} --seed 0"));
    }
}

#[test]
fn every_mutation_is_listed() {
    let (_, error) = simulate("--mutation ?");
    let (_, names) = error.split_once("possible values: ").unwrap();
    for name in names.split_once(']').unwrap().0.split(", ") {
        assert!(MUTATIONS.iter().any(|row| row.0 == name), "{name}");
    }
}

#[test]
fn a_killed_node_pauses_its_keys_for_less_than_half_a_second() {
    assert_passes("--scenario kill --seed 0");
}

#[test]
fn a_paused_node_is_no_worse_than_a_dead_one() {
    assert_passes("--scenario pause --seed 0 --slots 256");
}

#[test]
fn a_node_that_cannot_receive_is_no_worse_than_a_dead_one() {
    assert_passes("--scenario send-only --seed 0 --slots 256");
}

#[test]
fn a_node_that_returns_after_a_failover_disturbs_nobody() {
    assert_passes("--scenario return --seeds 2 --jobs 1");
}

#[test]
fn slots_with_a_quorum_are_unaffected_when_two_of_five_nodes_die() {
    assert_passes("--scenario two-of-five --seed 0 --slots 256");
}

#[test]
fn no_check_fails_during_a_restart_or_join_with_40_ms_each_way() {
    assert_passes("--scenario distant-restart --seed 0");
    assert_passes("--scenario distant-join --seed 0");
}

#[test]
fn a_client_sends_every_check_straight_to_its_owner_among_256_nodes() {
    assert_passes("--scenario large-cluster --seed 0");
}

#[test]
fn packet_loss_and_distance_cause_no_failover() {
    assert_passes("--scenario stable-with-loss --seed 0 --slots 16");
    assert_passes("--scenario stable-with-latency --seed 0 --slots 16");
}
