//! Runs the deterministic simulator: random faults, the availability scenarios and the scripts.
use std::process::Command;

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
