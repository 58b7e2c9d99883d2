//! Window changes and resets, and how they survive eviction and WAL replay.

use ratelimit_core::types::GrantedPermits;

use super::harness::{TestNode, capacity, is_granted, limits, ms, state_id};
use crate::table::codec::quarantine_row;
use crate::table::{KeyUnavailable, KeyUpdate, NoVerdict};

fn node_with(limit: &str) -> TestNode {
    TestNode::standalone(limits(limit), capacity(9))
}

/// Checks key 0 at the given time. Returns whether it was granted.
fn check_at(node: &mut TestNode, at_ms: u64, cost: u64) -> bool {
    node.now = ms(at_ms);
    is_granted(node.check(0, cost))
}

#[test]
fn replaying_a_commit_from_before_a_window_change_lowers_no_count() {
    let mut node = node_with("100/min");
    assert!(check_at(&mut node, 100, 60));
    node.commit();
    node.checkpoint();
    for at_ms in [600, 700] {
        assert!(check_at(&mut node, at_ms, 20));
        node.commit();
    }
    let wal = node.disk.wal.clone();
    node.limits = limits("100/2min");
    assert!(!check_at(&mut node, 800, 1));
    // Crash after the checkpoint has written its rows, but before it truncates the WAL.
    node.checkpoint();
    node.disk.wal = wal;
    node.restart();
    assert!(!check_at(&mut node, 900, 1));
}

#[test]
fn a_state_loaded_from_its_row_after_a_window_change_is_committed_in_full() {
    let evict = |node: &mut TestNode| {
        node.commit();
        assert_eq!(node.table.evictor().evict_all(node.now), 1);
    };
    for unload in [evict, TestNode::restart] {
        let mut node = node_with("1000/10min");
        assert!(check_at(&mut node, 2000, 500));
        node.commit();
        node.checkpoint();
        assert!(check_at(&mut node, 6000, 1));
        node.commit();
        let old_wal = node.disk.wal.clone();
        node.limits = limits("1000/15min");
        // Even a denial converts the state to the new bucket width.
        assert!(!check_at(&mut node, 6500, 600));
        node.checkpoint();
        unload(&mut node);
        assert!(check_at(&mut node, 7600, 499));
        node.commit();
        // The new row meets the old commit if the WAL was not truncated yet, or on a replica that
        // received the row in a snapshot.
        node.disk.wal.extend(old_wal);
        node.restart();
        assert!(!check_at(&mut node, 7700, 1));
    }
}

#[test]
fn a_longer_window_is_persisted_even_if_nothing_is_granted_under_it() {
    let mut node = node_with("100/min");
    assert!(check_at(&mut node, 0, 100));
    node.commit();
    node.checkpoint();
    node.limits = limits("100/hour");
    assert!(!check_at(&mut node, 11_000, 1));
    node.commit();
    node.now = ms(70_000);
    node.restart();
    assert!(!check_at(&mut node, 70_000, 1));
}

#[test]
fn refunding_a_grant_from_before_a_reset_does_nothing() {
    let mut node = node_with("1000/hour");
    assert!(check_at(&mut node, 5, 500));
    node.now = ms(6);
    assert_eq!(node.update(0, KeyUpdate::Reset), Ok(500));
    assert!(check_at(&mut node, 7, 1000));
    node.commit();
    for restart in [false, true] {
        if restart {
            node.restart();
        }
        assert_eq!(node.refund(0, GrantedPermits::new(ms(5), 500)), Ok(0));
        assert!(!check_at(&mut node, 8, 1));
    }
}

#[test]
fn the_grant_of_a_waiter_that_a_reset_wakes_can_be_rolled_back() {
    let mut node = node_with("5/hour");
    assert!(check_at(&mut node, 5, 5));
    node.now = ms(6);
    assert_eq!(node.update(0, KeyUpdate::Reset), Ok(5));
    while let Err(NoVerdict::NotYet { retry_ms }) = node.take_turn(0, 1) {
        node.now = node.now.plus_ms(retry_ms);
    }
    assert!(node.now <= ms(7));
    assert_eq!(node.refund(0, GrantedPermits::new(node.now, 1)), Ok(1));
}

#[test]
fn refunding_a_grant_from_before_a_reset_does_nothing_after_the_window_grows() {
    let mut node = node_with("100/min");
    assert!(check_at(&mut node, 0, 50));
    node.now = ms(1000);
    assert_eq!(node.update(0, KeyUpdate::Reset), Ok(50));
    assert!(check_at(&mut node, 2000, 100));
    node.limits = limits("100/hour");
    assert!(!check_at(&mut node, 30_000, 1));
    // Under the old window, the reset marker would have expired by now.
    node.now = ms(70_000);
    assert_eq!(node.refund(0, GrantedPermits::new(ms(0), 50)), Ok(0));
    assert!(!check_at(&mut node, 70_000, 1));
}

#[test]
fn a_reset_ends_the_keys_quarantine_across_restarts() {
    for (delay_ms, checkpoint) in [(0, false), (300, false), (300, true)] {
        let mut node = node_with("100/min");
        let lost_at = ms(400);
        for id in [2, 4].map(state_id) {
            let quarantine = node.table.quarantines().add_key(id, lost_at);
            node.disk.rows.insert(id, quarantine_row(id, quarantine));
        }
        node.now = lost_at.plus_ms(delay_ms);
        assert_eq!(node.update(2, KeyUpdate::Reset), Ok(0));
        node.commit();
        if checkpoint {
            node.checkpoint();
        }
        node.restart();
        node.now = ms(800);
        let [reset, other] = [2, 4].map(|key| node.check(key, 100));
        assert!(is_granted(reset.clone()), "{reset:?}");
        assert!(
            matches!(
                other,
                Err(NoVerdict::Unavailable(KeyUnavailable::Quarantined { .. }))
            ),
            "{other:?}"
        );
        // This grant predates the loss, but is in the same bucket as the new one.
        assert_eq!(node.refund(2, GrantedPermits::new(ms(350), 100)), Ok(0));
    }
}
