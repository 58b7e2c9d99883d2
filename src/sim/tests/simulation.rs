//! Runs the simulator: random faults, the availability scenarios and the scripts.
#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::process::Command;

/// Runs the simulator, and returns what it printed.
fn assert_passes(arguments: &str) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_simulator"))
        .args(arguments.split_whitespace())
        .output()
        .unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(
        output.status.success(),
        "tools/simulate {arguments}\n{text}"
    );
    text
}

/// Defines one test for each list of arguments, with seed 0.
macro_rules! runs {
    ($($name:ident: $arguments:literal,)+) => {$(
        #[test]
        #[ignore = "takes long (tools/test --all)"]
        fn $name() {
            crate::assert_passes(concat!($arguments, " --seed 0"));
        }
    )+};
}

/// Defines one test for each seed, with the same arguments.
macro_rules! seeds {
    ($arguments:literal; $($name:ident: $seed:literal,)+) => {$(
        #[test]
        #[ignore = "takes long (tools/test --all)"]
        fn $name() {
            crate::assert_passes(concat!($arguments, " --seed ", $seed));
        }
    )+};
}

/// Defines one test of the slow tier for each list of arguments, with the first twenty seeds.
macro_rules! ranges {
    ($($name:ident: $arguments:literal,)+) => {$(
        #[test]
        #[ignore = "takes long (tools/test --slow simulation)"]
        fn $name() {
            crate::assert_passes(concat!($arguments, " --seeds 20 --jobs 1 --keep-going"));
        }
    )+};
}

/// Defines both kinds of test for a scenario that has a statistical bound, such as a time or a share.
macro_rules! bounds {
    ($($name:ident: $arguments:literal,)+) => {$(
        mod $name {
            runs! { seed_0: $arguments, }
            ranges! { twenty_seeds: $arguments, }
        }
    )+};
}

/// Random faults on the smallest cluster. These seeds use every workload and both replica counts.
mod quick {
    #[test]
    fn seed_0() {
        crate::assert_passes("--nodes 3 --seed 0");
    }

    #[test]
    fn seed_1() {
        crate::assert_passes("--nodes 3 --seed 1");
    }

    #[test]
    fn seed_2() {
        crate::assert_passes("--nodes 3 --seed 2");
    }
}

/// Random faults on three to seven nodes. Seed 0 is in [`quick`].
mod random_faults {
    seeds! {
        "--scenario random";
        seed_1: 1,
        seed_2: 2,
        seed_3: 3,
        seed_4: 4,
    }

    #[test]
    #[ignore = "takes long (tools/test --slow simulation)"]
    fn more_seeds() {
        crate::assert_passes("--scenario random --from 5 --seeds 7 --jobs 1");
    }

    /// A node becomes a replica, and is restored to before that while it has one of two copies.
    #[test]
    #[ignore = "takes long (tools/test --slow simulation)"]
    fn a_restored_node_that_forgot_a_slot_is_removed() {
        crate::assert_passes("--scenario random --seed 2650717");
    }
}

/// Operations while a fault lasts, on three to seven nodes.
mod liveness {
    seeds! {
        "--scenario liveness";
        seed_0: 0,
        seed_1: 1,
        seed_2: 2,
        seed_3: 3,
        seed_4: 4,
        seed_5: 5,
        seed_6: 6,
        seed_7: 7,
    }

    ranges! {
        twenty_seeds: "--scenario liveness",
    }
}

/// The operator sends `drain`, `resume`, `leave` and SIGTERM in any order.
mod maintenance {
    seeds! {
        "--nodes 5 --faults maintenance,isolation --limit-types false --leases false";
        three_replicas: 0,
        one_replica: 2,
    }
}

/// A reboot with a wrong clock expires nothing and freezes nothing.
mod wrong_clock_reboot {
    seeds! {
        "--nodes 3 --faults wrong-clock-reboot --limit-types true";
        seed_0: 0,
        seed_1: 1,
        seed_2: 2,
    }
}

/// A node that returns after a failover disturbs nobody.
mod returning_node {
    seeds! {
        "--scenario return";
        seed_0: 0,
        seed_1: 1,
    }

    ranges! {
        twenty_seeds: "--scenario return",
    }
}

/// The manual's bounds on a failover among nodes that are short of CPU.
mod failover_and_shortage {
    seeds! {
        "--scenario failure-after-shortage --slots 256";
        killed_after: 0,
        send_only_after: 2,
    }

    seeds! {
        "--scenario failure-during-shortage --slots 256";
        killed_during: 0,
        send_only_during: 2,
    }

    ranges! {
        failures_after: "--scenario failure-after-shortage --slots 256",
        failures_during: "--scenario failure-during-shortage --slots 256",
    }
}

/// Once all nodes report that they are in sync, the next one may stop.
mod in_sync {
    seeds! {
        "--scenario in-sync --slots 256";
        seed_0: 0,
        seed_1: 1,
        seed_2: 2,
    }

    bounds! {
        five_nodes: "--scenario in-sync --slots 256 --nodes 5",
    }

    ranges! {
        twenty_seeds: "--scenario in-sync --slots 256",
    }
}

mod availability {
    bounds! {
        kill: "--scenario kill",
        pause: "--scenario pause --slots 256",
        send_only: "--scenario send-only --slots 256",
        bystander: "--scenario bystander --slots 256",
        two_of_five: "--scenario two-of-five --slots 256",
        catch_up: "--scenario catch-up --slots 64",
        slow_disks: "--scenario slow-disks --slots 16",
        distant_restart: "--scenario distant-restart",
        distant_join: "--scenario distant-join",
        throttled_join: "--scenario throttled-join --slots 1024",
        throttled_drain: "--scenario throttled-drain --slots 1024",
        large_cluster: "--scenario large-cluster",
        stable_with_loss: "--scenario stable-with-loss --slots 16",
        stable_with_latency: "--scenario stable-with-latency --slots 16",
        stable_when_throttled: "--scenario stable-when-throttled --slots 16",
        lossy_node: "--scenario lossy-node --slots 256",
        lossy_receiver: "--scenario lossy-receiver --slots 16",
        lossy_cluster: "--scenario lossy-cluster --slots 16",
    }
}

/// Each kind of sickness, to each degree.
mod sickness {
    macro_rules! kinds {
        ($($name:ident: $kind:literal,)+) => {$(
            mod $name {
                fn assert_passes(options: &str) {
                    crate::assert_passes(&format!("--sickness {} {options}", $kind));
                }

                #[test]
                #[ignore = "takes long (tools/test --all)"]
                fn severe() {
                    assert_passes("--degree severe --seed 0");
                }

                #[test]
                #[ignore = "takes long (tools/test --slow simulation)"]
                fn severe_with_twenty_seeds() {
                    assert_passes("--degree severe --seeds 20 --jobs 1 --keep-going");
                }

                #[test]
                #[ignore = "takes long (tools/test --slow simulation)"]
                fn other_degrees() {
                    assert_passes("--degree mild --seed 0");
                    assert_passes("--degree moderate --seed 0");
                    assert_passes("--degree extreme --seed 0");
                    assert_passes("--degree intermittent --seed 0");
                    assert_passes("--degree moderate --spread all --seed 0");
                    assert_passes("--degree moderate --spread second-death --seed 0");
                }
            }
        )+};
    }

    kinds! {
        disk_space: "disk-space",
        clock: "clock",
        slow_writes: "slow-writes",
        starvation: "starvation",
        freezes: "freezes",
        packet_loss: "packet-loss",
    }

    bounds! {
        hot_key: "--sickness starvation --degree moderate --spread hot-key",
        second_stop: "--sickness starvation --degree moderate --spread second-stop",
        seven_nodes: "--sickness disk-space --nodes 7 --slots 64",
    }

    /// Whether the slow node's turn comes in the middle of the failover depends on the seed.
    #[test]
    #[ignore = "takes long (tools/test --all)"]
    fn a_slow_node_does_not_preempt_a_failover() {
        let case = "--sickness slow-writes --degree moderate --spread second-death";
        crate::assert_passes(&format!("{case} --from 1 --seeds 3 --jobs 1"));
    }
}

/// More checks than the nodes can decide, and half as many.
mod flood {
    bounds! {
        half_again: "--flood 150",
        twice: "--flood 200",
        four_times: "--flood 400",
        capacity_for_one_key: "--flood 100 --with hot-key,long",
        half_again_for_one_key: "--flood 150 --with hot-key,long",
        twice_for_one_key: "--flood 200 --with hot-key",
        four_times_for_one_key: "--flood 400 --with hot-key",
        a_node_dies: "--flood 200 --with death,long",
        half: "--flood 50 --with death",
        half_across_zones: "--flood 50 --with zones-and-fsync,death",
        slow_writes: "--flood 10 --with slow-writes",
    }
}

mod forming {
    bounds! {
        three_nodes: "--scenario forming",
        seven_nodes: "--scenario forming --nodes 7",
        three_slow_nodes: "--scenario throttled-forming",
        one_key_paces_a_join: "--scenario join-with-one-key --slots 1024",
    }

    #[test]
    #[ignore = "takes long (tools/test --slow simulation)"]
    fn seven_slow_nodes() {
        crate::assert_passes("--scenario throttled-forming --nodes 7 --seed 0");
    }
}

/// Nodes that share no slot still notice each other's failures.
mod control_plane {
    bounds! {
        three_replicas: "--scenario control-plane --slots 16",
        one_replica: "--scenario control-plane --slots 16 --replicas 1",
    }
}

/// Plans whose grants are acknowledged before they are synced.
mod margins {
    bounds! {
        three_replicas: "--scenario margins --slots 16",
        one_replica: "--scenario margins --slots 16 --replicas 1",
    }
}

mod scaling {
    bounds! {
        check_cost: "--scenario check-cost --slots 64",
    }

    #[test]
    #[ignore = "takes long (tools/test --slow simulation)"]
    fn flat_cost() {
        crate::assert_passes("--scenario flat-cost --slots 512 --seed 0");
    }

    #[test]
    #[ignore = "takes long (tools/test --slow simulation)"]
    fn sixty_nodes() {
        crate::assert_passes("--scenario sixty-nodes --slots 1024 --seed 0");
    }
}

mod zones {
    bounds! {
        three_nodes: "--scenario zones --slots 64",
        six_nodes: "--scenario zones --slots 64 --nodes 6",
        relay_falls_behind: "--scenario relay-falls-behind --slots 64",
    }

    #[test]
    #[ignore = "takes long (tools/test --slow simulation)"]
    fn twelve_nodes() {
        crate::assert_passes("--scenario zones --slots 128 --nodes 12 --seed 0");
    }

    seeds! {
        "--scenario relay-failure --slots 64";
        relay_is_killed: 0,
        relay_is_paused: 1,
        relay_cannot_receive: 2,
    }

    seeds! {
        "--scenario broken-relay-link --slots 64";
        relay_loses_an_owner: 0,
        relay_loses_its_zone: 1,
    }

    seeds! {
        "--scenario lossy-relay-link --slots 64";
        relay_loses_packets_of_a_node: 0,
        relay_loses_packets_of_a_client: 1,
        relay_loses_packets_of_an_owner: 2,
    }

    ranges! {
        relay_failures: "--scenario relay-failure --slots 64",
        broken_relay_links: "--scenario broken-relay-link --slots 64",
        lossy_relay_links: "--scenario lossy-relay-link --slots 64",
    }
}

mod waiters {
    bounds! {
        in_order: "--scenario waiters --slots 16",
        with_failovers: "--scenario waiters-with-failovers --slots 16",
        evenly_spaced: "--scenario evenly-spaced-waiters --slots 16",
        atomic: "--scenario atomic-waiters --slots 16",
        atomic_with_failovers: "--scenario atomic-waiters-with-failovers --slots 16",
    }
}

mod upgrades {
    runs! {
        with_rollbacks: "--scenario upgrade --slots 16",
        amid_faults: "--nodes 3 --faults upgrade,rollback,finalize,power-loss --limit-types true",
    }
}

mod scripts {
    runs! {
        interrupted_failover: "--script interrupted-failover",
        stale_replica: "--script stale-replica",
        truncated_replica: "--script truncated-replica",
        restored_backup: "--script restored-backup",
        two_restored_backups: "--script two-restored-backups",
        two_wiped_disks: "--script two-wiped-disks",
        returning_owner: "--script returning-owner",
        provisional_decisions: "--script provisional-decisions",
        provisional_decisions_with_learners: "--script provisional-decisions --nodes 5",
        broken_link: "--script broken-link",
        delayed_snapshot: "--script delayed-snapshot",
        delayed_commits: "--script delayed-commits",
        failed_install: "--script failed-install",
        moved_quarantine: "--script moved-quarantine --replicas 1",
        paused_replica: "--script paused-replica --nodes 4",
        raised_limit: "--script raised-limit",
        killed_owner: "--script killed-owner",
        paused_owner: "--script paused-owner",
        restarted_replica: "--script restarted-replica",
        lone_replica: "--script lone-replica",
        unreplicated_owner: "--script unreplicated-owner --replicas 1",
        rolling_power_loss: "--script rolling-power-loss",
        blackout: "--script blackout",
        changed_weights: "--script changed-weights --nodes 5",
        changed_replica_count: "--script changed-replica-count --nodes 4",
        changed_weights_with_one_replica: "--script changed-weights --replicas 1",
    }
}

/// Removing or replacing a node discards no copy, and takes one command.
mod lost_nodes {
    runs! {
        successive_losses: "--script successive-losses",
        regrowth: "--script regrowth",
        concurrent_drains: "--script concurrent-drains --nodes 4",
        stopped_after_drain: "--script stopped-after-drain --nodes 5",
        replaced_by_signals: "--script replaced-by-signals --nodes 3",
        two_of_four_leave: "--script too-many-leave --nodes 4",
        three_of_five_leave: "--script too-many-leave --nodes 5",
        leaves_at_start: "--script leaves-at-start --nodes 5",
        leaves_in_silence: "--script leaves-in-silence --nodes 5",
        leaves_beside_sick_node: "--script leaves-beside-sick-node --nodes 5",
        leaves_beside_dead_node: "--script leaves-beside-dead-node --nodes 5",
        restarts_amid_stuck_join: "--script restarts-amid-stuck-join",
        stranded_newcomers: "--script stranded-newcomers",
        restarts_amid_blocked_moves: "--script restarts-amid-blocked-moves --nodes 5",
        wiped_pair: "--script wiped-pair --nodes 7",
        removal_with_absent_node: "--script removal-with-absent-node --nodes 5",
        removal_with_absent_node_and_one_replica:
            "--script removal-with-absent-node --nodes 5 --replicas 1",
        replaced_twice: "--script replaced-twice --nodes 5",
        stopped_partner: "--script stopped-partner",
        recent_backup: "--script recent-backup --nodes 7 --replicas 1",
    }
}

/// Changes of the policies are linearizable, and reach every node.
mod policy_changes {
    runs! {
        isolated_owner: "--script isolated-catalog-owner",
        killed_owner: "--script killed-catalog-owner",
        lost_slot: "--script lost-catalog --replicas 1",
        stale_survivor: "--script stale-survivor",
        new_policy: "--scenario new-policy --slots 16",
        new_policy_with_one_replica: "--scenario new-policy --slots 16 --replicas 1",
    }

    #[test]
    #[ignore = "takes long (tools/test --all)"]
    fn concurrent_writers_under_faults() {
        let faults = "--nodes 3 --faults kill,blackout,isolation,pause,drain";
        let search = "--seeds 3 --jobs 1 --limit-types false --leases false --coverage";
        let output = crate::assert_passes(&format!("--policy-writers true {faults} {search}"));
        for outcome in ["applied", "conflict", "outcome unknown"] {
            assert!(output.contains(&format!("policies: {outcome}")), "{output}");
        }
    }
}

/// No change of the policies is undone unless somebody has asked for that.
mod policy_files {
    seeds! {
        "--scenario policy-files --slots 16";
        seed_0: 0,
        seed_1: 1,
    }
}

mod backup {
    seeds! {
        "--scenario backup --slots 16";
        seed_0: 0,
        seed_1: 1,
    }
}

mod limit_scripts {
    runs! {
        buckets: "--limit-script buckets",
        midnight: "--limit-script midnight",
        stepped_clock: "--limit-script stepped-clock",
        skewed_clock: "--limit-script skewed-clock",
        lost_counts: "--limit-script lost-counts",
        power_loss_under_the_defaults: "--limit-script power-loss",
        blackout_under_the_defaults: "--limit-script blackout",
        abandoned_permit: "--limit-script abandoned-permit",
        paused_holder: "--limit-script paused-holder",
        killed_owner: "--limit-script killed-owner",
        changed_plan: "--limit-script changed-plan",
        changed_override: "--limit-script changed-override",
        stored_override: "--limit-script stored-override",
        late_refund: "--limit-script late-refund",
        late_rollback: "--limit-script late-rollback",
        charges: "--limit-script charges",
    }
}

mod tolerance {
    runs! {
        no_faults: "--tolerance-script no-faults",
        cut_off_replica: "--tolerance-script cut-off-replica",
        restarted_replica: "--tolerance-script restarted-replica",
        paused_replica: "--tolerance-script paused-replica",
        removed_replica: "--tolerance-script removed-replica",
        survey_delay: "--tolerance-script survey-delay",
        removed_tolerance: "--tolerance-script removed-tolerance",
        late_join: "--tolerance-script late-join",
        one_replica: "--tolerance-script one-replica",
        frequent_restarts: "--tolerance-script frequent-restarts",
        flapping_replica: "--tolerance-script flapping-replica --slots 16",
    }
}

mod lease_scripts {
    runs! {
        shared_key: "--lease-script shared-key",
        slow_holder: "--lease-script slow-holder",
        two_windows: "--lease-script two-windows",
        paused_holder: "--lease-script paused-holder",
        suspended_holder: "--lease-script suspended-holder",
        lowered_limit: "--lease-script lowered-limit",
        lost_lease: "--lease-script lost-lease",
    }
}

/// These tests also assert that something has happened. One seed may miss it, so each runs a few.
mod coverage {
    use super::assert_passes;

    #[test]
    #[ignore = "takes long (tools/test --all)"]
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
    #[ignore = "takes long (tools/test --all)"]
    fn a_restored_node_replaces_itself_while_others_crash() {
        let faults = "--nodes 3 --replicas 3 --faults restored-directory,kill";
        let output = assert_passes(&format!("{faults} --seeds 2 --jobs 1 --coverage"));
        assert!(output.contains("node: set its directory aside"), "{output}");
    }

    #[test]
    #[ignore = "takes long (tools/test --all)"]
    fn the_advice_ends_a_contradiction() {
        let output = assert_passes("--script contradiction --seed 0 --coverage");
        assert!(output.contains("operator: kept one replica"), "{output}");
    }

    #[test]
    #[ignore = "takes long (tools/test --all)"]
    fn a_corrupt_row_on_one_replica_loses_no_override() {
        let faults = "--nodes 3 --replicas 3 --faults corrupt-row,pause --limit-types true";
        let output = assert_passes(&format!("{faults} --seeds 2 --jobs 1 --coverage"));
        assert!(output.contains("fault: CorruptRow"), "{output}");
    }

    #[test]
    #[ignore = "takes long (tools/test --all)"]
    fn the_permanent_loss_of_two_replicas_exceeds_no_limit() {
        let faults = "--replicas 3 --faults quorum-loss --limit-types true";
        let output = assert_passes(&format!("{faults} --seeds 2 --jobs 1 --coverage"));
        assert!(output.contains("fault: QuorumLoss"), "{output}");
    }
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_full_queue_is_not_an_outage() {
    let workloads = "--limit-types false --leases false";
    assert_passes(&format!(
        "--nodes 3 --faults full-queue --seed 0 {workloads}"
    ));
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_seed_replays_exactly_with_or_without_a_trace() {
    let run = |arguments| assert_passes(&format!("--nodes 3 --faults kill,pause {arguments}"));
    let traced = run("--seed 1 --trace");
    let untraced = run("--seed 1");
    assert!(traced.lines().count() > 100, "{traced}");
    assert!(traced == run("--seed 1 --trace"), "the traces differ");
    assert!(traced.ends_with(&untraced), "tracing changed the run");
    assert_ne!(untraced, run("--seed 2"));
}
