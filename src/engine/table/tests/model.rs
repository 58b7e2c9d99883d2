//! Compares the table with a plain map of key states that is never committed, saved or evicted.

use std::collections::BTreeMap;

use proptest::prelude::*;
use ratelimit_algorithm::reservation::{Purpose, Reservations};
use ratelimit_algorithm::{KeyState, Verdict};
use ratelimit_core::types::{GrantedPermits, ReservationId, SlotTime};

use super::harness::{Step, TestNode, any_step, capacity, one_or_two_limits, state_id};
use crate::table::stripe::record_map::{RECORD_BYTES, StateFlags};
use crate::table::{CheckOutcome, KeyUpdate, ReservationRequest, StampedVerdict, Table};

const RESERVATION_TTL_MS: u64 = 300;

#[derive(Default)]
pub(super) struct Model {
    keys: BTreeMap<u8, ModelKey>,
}

#[derive(Default)]
struct ModelKey {
    state: KeyState,
    reservations: Reservations,
    last_grant: Option<GrantedPermits>,
    last_id: u64,
}

impl Model {
    pub(super) fn keys(&self) -> Vec<u8> {
        self.keys.keys().copied().collect()
    }

    /// Applies an operation on `key` to the model and to `node`, and asserts that the results
    /// match.
    pub(super) fn apply(&mut self, node: &mut TestNode, key: u8, step: Step) {
        let now = slot_time(node, key);
        let limits = node.limits.clone();
        let ModelKey {
            state,
            reservations,
            last_grant,
            last_id,
        } = self.keys.entry(key).or_default();
        match step {
            Step::Check { cost, .. } => {
                let verdict = state.check(&limits, cost, now).unwrap();
                let expected =
                    reservations.allow_for_settlements(verdict, state, &limits, cost, now.into());
                assert_decided(node.check(key, cost), expected, now);
                if expected.granted && cost > 0 {
                    *last_grant = Some(GrantedPermits::new(now, cost));
                }
            }
            Step::Refund { cost, .. } => {
                let Some(mut grant) = last_grant.take() else {
                    return;
                };
                grant.cost = grant.cost.min(cost);
                let expected = if reservations.was_reset_after(grant.at, now) {
                    0
                } else {
                    state.refund(grant, now.into())
                };
                assert_eq!(node.refund(key, grant), Ok(expected));
            }
            Step::Reserve { cost, .. } => {
                *last_id += 1;
                let request = ReservationRequest {
                    id: ReservationId(*last_id),
                    idempotency_key: None,
                    ttl_ms: RESERVATION_TTL_MS,
                    purpose: Purpose::Estimate,
                };
                let verdict = state.check(&limits, cost, now).unwrap();
                let expected =
                    reservations.allow_for_settlements(verdict, state, &limits, cost, now.into());
                if expected.granted {
                    reservations.open(state, request, GrantedPermits::new(now, cost));
                }
                assert_decided(node.reserve(key, cost, request), expected, now);
            }
            Step::Settle { actual, .. } => {
                let id = ReservationId(last_id.saturating_sub(actual % 3));
                let expected = reservations.settle(state, &limits, id, actual, now.into());
                let result = node.update(key, KeyUpdate::Settle(id, actual));
                assert_eq!(result.is_ok(), expected.is_ok());
            }
            Step::Charge { cost, .. } => {
                let expected = state.charge(&limits, cost, now);
                assert_decided(node.charge(key, cost).unwrap(), expected, now);
            }
            Step::Reset { .. } => {
                reservations.reset(state, now, now);
                node.update(key, KeyUpdate::Reset).unwrap();
            }
            _ => panic!("{step:?} is not an operation on a key"),
        }
    }

    pub(super) fn assert_same_peek(&self, node: &mut TestNode, key: u8) {
        let now = slot_time(node, key);
        let expected = self.keys[&key].state.peek(&node.limits, 0, now).unwrap();
        assert_decided(node.peek(key), expected, now);
    }
}

fn slot_time(node: &TestNode, key: u8) -> SlotTime {
    node.table.slots().time(state_id(key).slot(), node.now)
}

#[track_caller]
fn assert_decided(outcome: CheckOutcome, expected: Verdict, now: SlotTime) {
    let StampedVerdict { verdict, at, .. } = outcome.unwrap();
    assert_eq!((verdict, at), (expected, now));
}

/// Recomputes the table's running totals from its records.
fn assert_totals_are_accurate(table: &Table) {
    let mut unsaved = 0;
    let mut bytes = 0;
    for stripe in table.stripes().lock_each() {
        bytes += stripe.records().capacity() * RECORD_BYTES;
        for record in stripe.records().iter() {
            unsaved += u64::from(record.has_any(StateFlags::UNSAVED));
            bytes += record.state.heap_bytes() + stripe.reservations(record.id).heap_bytes();
        }
    }
    assert_eq!(table.unsaved_count(), unsaved);
    assert_eq!(table.counters().bytes, bytes as u64);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn commits_checkpoints_evictions_and_restarts_never_change_a_decision(
        steps in prop::collection::vec(any_step(), 1..150),
        limits in one_or_two_limits(),
        max_keys in 2..14u64,
    ) {
        let mut node = TestNode::standalone(limits, capacity(max_keys));
        let mut model = Model::default();
        for step in steps {
            assert_totals_are_accurate(&node.table);
            match step {
                Step::Wait(ms) => node.now = node.now.plus_ms(ms),
                Step::Commit => node.commit(),
                Step::Checkpoint => node.checkpoint(),
                Step::Sweep => drop(node.table.sweep(node.now)),
                Step::Restart => {
                    node.commit();
                    node.restart();
                }
                Step::Check { key, .. }
                | Step::Refund { key, .. }
                | Step::Reserve { key, .. }
                | Step::Settle { key, .. }
                | Step::Charge { key, .. }
                | Step::Reset { key } => model.apply(&mut node, key, step),
            }
        }
        for key in model.keys() {
            model.assert_same_peek(&mut node, key);
        }
    }
}
