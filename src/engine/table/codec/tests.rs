//! Golden vectors, round trips and corrupt input, for rows and commit records.

use std::collections::HashSet;
use std::mem::discriminant;

use proptest::prelude::*;
use ratelimit_algorithm::LimitContext;
use ratelimit_algorithm::margin::{CountedGrant, SyncStatus};
use ratelimit_core::policy::{KeyOverride, Limit, Limits, MAX_LEASE_MS, MAX_WINDOW_MS};
use ratelimit_core::types::{Epoch, NodeId, Position, Slot};
use ratelimit_golden::{assert_golden, vectors};
use strum::EnumCount as _;

use super::*;
use crate::table::codec::commit_record;
use crate::table::codec::commit_record::{
    CommitHeader, EntryKind, GroupWriter, SlotGroup, parse, split_groups, write_groups,
};
use crate::table::persistence::staging::SlotDigest;

const OWNER: NodeId = NodeId(0x0102);
const POSITION: Position = Position {
    epoch: Epoch {
        counter: 4,
        node: OWNER,
    },
    index: 300,
};

const ID: StateId = StateId(0xabc0_0102_0304_0506_0708_090a_0b0c_0d0e);

fn sample() -> (KeyState, Reservations) {
    let limits = Limits::new(vec!["5/s".parse().unwrap(), "100/min".parse().unwrap()]).unwrap();
    let mut state = KeyState::new();
    state.check(&limits, 2, SlotTime::from_ms(1999)).unwrap();
    state.check(&limits, 3, SlotTime::from_ms(2000)).unwrap();
    let reservation = ReservationEntry {
        id: ReservationId(7),
        idempotency_key: Some(8),
        shared: true,
        ttl_ms: 68_000,
        grant: GrantedPermits::new(SlotTime::from_ms(2000), 3),
        expires_at: SlotTime::from_ms(70_000),
        purpose: Purpose::Estimate,
    };
    (state, Reservations::from_parts(None, [reservation]))
}

#[test]
fn row_format_is_stable() {
    let (state, reservations) = sample();
    let row = encode_row(ID, &state, &reservations);
    assert_golden("disk/row", "windows and a reservation", &row);
    assert_eq!(expires_at(&row), Some(SlotTime::from_ms(70_000)));
}

#[test]
fn invented_row_format_is_stable() {
    let (state, reservations) = sample();
    let row = invented::encode_row(ID, &state, &reservations);
    assert_golden("disk/row", "invented", &row);
    assert_eq!(decode_row(ID, &row).unwrap().reservations, reservations);
    assert_eq!(expires_at(&row), Some(SlotTime::from_ms(70_000)));
}

#[test]
fn quarantine_row_format_is_stable() {
    let quarantine = Quarantine::new(SlotTime::from_ms(2000));
    let row = quarantine_row(ID, quarantine);
    assert_golden("disk/row", "quarantine", &row);
    let decoded = decode_row(ID, &row).unwrap();
    assert_eq!(decoded.quarantine, Some(quarantine));
    let expiry = SlotTime::from_ms(2001).plus_ms(MAX_WINDOW_MS + MAX_LEASE_MS);
    assert_eq!(expires_at(&row), Some(expiry));
    assert!(decode_row(StateId::first_in_slot(ID.slot()), &row).is_err());

    let lost = quarantine.with_overrides_lost(true);
    let row = quarantine_row(ID, lost);
    assert_golden("disk/row", "quarantine with lost overrides", &row);
    assert_eq!(decode_row(ID, &row).unwrap().quarantine, Some(lost));
    assert_eq!(expires_at(&row), Some(SlotTime::NEVER));
}

#[test]
fn a_power_loss_is_stored_beside_an_earlier_quarantine() {
    let power_loss = Quarantine::after_power_loss(SlotTime::from_ms(9000));
    let row = quarantine_row(ID, power_loss);
    assert_golden("disk/row", "power loss", &row);
    assert_eq!(decode_row(ID, &row).unwrap().quarantine, Some(power_loss));
    assert_eq!(expires_at(&row), Some(SlotTime::NEVER));

    let earlier = Quarantine::new(SlotTime::from_ms(2000)).with_overrides_lost(true);
    let row = quarantine_row(ID, earlier.merge(power_loss));
    assert_golden("disk/row", "power loss after lost overrides", &row);
    let decoded = decode_row(ID, &row).unwrap().quarantine.unwrap();
    assert_eq!(decoded.since, earlier.since);
    assert_eq!(decoded.power_lost_at, power_loss.power_lost_at);
}

#[test]
fn extended_row_format_is_stable() {
    let (mut state, reservations) = sample();
    // This leaves the state extended, with nothing but its counters.
    state.set_name(None);
    let row = encode_row(ID, &state, &reservations);
    assert_golden("disk/row", "extended state", &row);
    let decoded = decode_row(ID, &row).unwrap();
    assert_eq!(encode_row(ID, &decoded.key, &reservations), row);
}

#[test]
fn a_row_can_have_more_than_eight_retired_counters() {
    let context = LimitContext {
        retired_capacity: ratelimit_algorithm::RetiredCapacity::Large,
        ..SlotTime::from_ms(2000).into()
    };
    let mut state = KeyState::new();
    for seconds in 1..=10 {
        let limits: Limits = format!("10/{seconds}s").parse().unwrap();
        state.check(&limits, 1, context).unwrap();
    }
    let reservations = Reservations::new();
    let row = encode_row(ID, &state, &reservations);
    assert_golden("disk/row", "nine retired counters", &row);
    let decoded = decode_row(ID, &row).unwrap();
    assert_eq!(encode_row(ID, &decoded.key, &reservations), row);
}

#[test]
fn a_row_can_have_a_margin_and_the_charge_for_an_earlier_one() {
    let zone = ratelimit_core::policy::TimeZone::default();
    let context = LimitContext::with_wall_time(SlotTime::from_ms(2000), 86_400_000, &zone);
    let limits: Limits = "5000/calendar-month".parse().unwrap();
    let mut state = KeyState::new();
    for last_loss in [None, Some(SlotTime::from_ms(1000))] {
        if let Some(last_loss) = last_loss {
            assert!(state.charge_margin(last_loss));
        }
        state.check(&limits, 1, context).unwrap();
        let grant = CountedGrant {
            cost: 1,
            commit: 1,
            margin: 5,
            last_loss,
            tenure: 0,
        };
        state.cover_grant(&grant, |_| SyncStatus::Synced);
    }
    let reservations = Reservations::new();
    let row = encode_row(ID, &state, &reservations);
    assert_golden("disk/row", "a margin and a charge", &row);
    let decoded = decode_row(ID, &row).unwrap();
    assert_eq!(decoded.key.margin(), 5);
    assert_eq!(encode_row(ID, &decoded.key, &reservations), row);
}

#[test]
fn system_row_format_is_stable() {
    let id = StateId::system(1);
    let row = system_row(id, b"value");
    assert_golden("disk/row", "system", &row);
    assert_eq!(decode_row(id, &row).unwrap().system.unwrap(), b"value");
}

#[test]
fn the_digest_of_a_snapshot_is_stable() {
    let mut digest = SlotDigest::default();
    digest.add(ID, b"first");
    digest.add(StateId(ID.0 + 1), b"second");
    assert_golden("derived", "snapshot digest", &digest.0.to_be_bytes());
}

const HEADER: CommitHeader = CommitHeader {
    seq: 9,
    stamp: SlotTime::from_ms(2000),
    owner: OWNER,
};

fn record_of(groups: &[u8]) -> Vec<u8> {
    let mut record = Vec::new();
    write_groups(&mut record, HEADER, [groups].into_iter());
    record
}

#[test]
fn commit_record_format_is_stable() {
    let (state, reservations) = sample();
    let mut groups = Vec::new();
    let mut writer = GroupWriter::new(&mut groups);
    writer.begin_slot(ID.slot(), POSITION, SlotTime::from_ms(300));
    assert!(writer.try_write_delta(ID, &state, SlotTime::from_ms(2000), || POSITION.epoch));
    writer.write_full(ID, &state, &reservations);
    let patch = ReservationPatch {
        at: SlotTime::from_ms(300),
        reset_marker: Some(ResetMarker {
            at: SlotTime::from_ms(5),
            expires_at: SlotTime::from_ms(6),
        }),
        open: reservations.entries().copied().collect(),
        closed: vec![ReservationId(9)],
    };
    writer.write_patch(ID, &state, &patch);
    writer.finish();
    let out = record_of(&groups);
    assert_golden("disk/commit-record", "delta, full and patch", &out);
    let mut entries = Vec::new();
    let header = commit_record::for_each_entry(&out, |entry| entries.push(entry)).unwrap();
    assert_eq!((header.seq, header.stamp), (9, SlotTime::from_ms(2000)));
    assert_eq!(header.owner, OWNER);
    assert_eq!(
        entries.iter().map(|e| (e.id, &e.kind)).collect::<Vec<_>>(),
        [
            (ID, &EntryKind::Delta),
            (ID, &EntryKind::Full),
            (ID, &EntryKind::Patch(patch.into()))
        ]
    );
    assert_eq!(entries[1].state.reservations, reservations);
}

#[test]
fn entries_without_a_key_have_a_stable_format() {
    let mut groups = Vec::new();
    let mut writer = GroupWriter::new(&mut groups);
    writer.begin_slot(Slot::SYSTEM, POSITION, SlotTime::from_ms(300));
    writer.write_quarantine(Slot::SYSTEM, Quarantine::new(SlotTime::from_ms(2000)));
    writer.write_system_row(StateId::system(1), b"value");
    writer.finish();
    let record = record_of(&groups);
    assert_golden("disk/commit-record", "quarantine and system row", &record);
}

#[test]
fn an_extended_delta_has_a_stable_format_without_the_override() {
    let limits: Limits = "5/s".parse().unwrap();
    let now = SlotTime::from_ms(2000);
    let mut state = KeyState::new();
    state.change_layers(now, |layers| layers.set(KeyOverride::tier("pro"), now));
    state.check(&limits, 2, now.minus_ms(1)).unwrap();
    state.mark_committed(POSITION.epoch);
    state.check(&limits, 3, now).unwrap();

    let mut groups = Vec::new();
    let mut writer = GroupWriter::new(&mut groups);
    writer.begin_slot(ID.slot(), POSITION, SlotTime::from_ms(300));
    assert!(!writer.try_write_delta(ID, &state, now, || Epoch::ZERO));
    assert!(writer.try_write_delta(ID, &state, now, || POSITION.epoch));
    writer.finish();
    assert_golden("disk/commit-record", "extended delta", &record_of(&groups));
}

#[test]
fn every_kind_of_entry_has_a_golden_vector() {
    let mut kinds = HashSet::new();
    for vector in vectors("disk/commit-record") {
        let decoded = commit_record::for_each_entry(&vector.bytes, |entry| {
            kinds.insert(discriminant(&entry.kind));
        });
        decoded.expect(&vector.meaning);
    }
    assert_eq!(kinds.len(), EntryKind::COUNT);
}

#[test]
fn groups_can_be_split_out_and_copied_into_another_record() {
    let (state, reservations) = sample();
    let mut groups = Vec::new();
    let mut writer = GroupWriter::new(&mut groups);
    for number in [ID.slot().number(), ID.slot().number() + 1] {
        let slot = Slot::new(number).unwrap();
        let id = StateId(StateId::first_in_slot(slot).0 | 5);
        let clock = SlotTime::from_ms(u64::from(number));
        writer.begin_slot(slot, POSITION, clock);
        assert!(writer.try_write_delta(id, &state, SlotTime::from_ms(2000), || POSITION.epoch));
        writer.write_full(id, &state, &reservations);
    }
    writer.finish();
    let record = record_of(&groups);
    let (_, parsed) = parse(&record).unwrap();
    let parsed: Vec<_> = parsed.map(Result::unwrap).collect();
    let raw: Vec<&[u8]> = parsed.iter().map(SlotGroup::raw).collect();
    let clocks: Vec<_> = parsed.iter().map(|group| group.clock.as_ms()).collect();
    assert_eq!(clocks, [0xabc, 0xabd]);

    let frame = raw.concat();
    let again: Vec<_> = split_groups(OWNER, &frame).map(Result::unwrap).collect();
    assert_eq!(again.iter().map(SlotGroup::raw).collect::<Vec<_>>(), raw);
    let other: Vec<_> = split_groups(NodeId(7), &frame)
        .map(Result::unwrap)
        .collect();
    assert_eq!(
        other[0].position.epoch.node,
        NodeId(7),
        "the epoch's node is the sender"
    );

    let mut copied = Vec::new();
    write_groups(&mut copied, HEADER, raw.iter().copied());
    assert_eq!(copied, record);
    for length in 0..frame.len() {
        let complete = split_groups(OWNER, &frame[..length]).flatten().count();
        let is_truncated = split_groups(OWNER, &frame[..length]).any(|group| group.is_err());
        assert_eq!(
            complete,
            usize::from(length >= raw[0].len()),
            "{length} bytes"
        );
        assert_eq!(
            is_truncated,
            length != 0 && length != raw[0].len(),
            "{length} bytes"
        );
    }
}

#[test]
fn any_flipped_bit_fails_the_checksum() {
    let (state, reservations) = sample();
    let row = encode_row(ID, &state, &reservations);
    let mut groups = Vec::new();
    let mut writer = GroupWriter::new(&mut groups);
    writer.begin_slot(ID.slot(), POSITION, SlotTime::from_ms(300));
    writer.write_full(ID, &state, &reservations);
    writer.finish();
    let record = record_of(&groups);
    for bit in 0..row.len() * 8 {
        let mut bad = row.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(
            decode_row(ID, &bad).unwrap_err(),
            CodecError::Checksum,
            "bit {bit}"
        );
    }
    for bit in 0..record.len() * 8 {
        let mut bad = record.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        let parsed = commit_record::for_each_entry(&bad, |_| {
            panic!("an entry of a corrupt record was used")
        });
        assert_eq!(parsed.unwrap_err(), CodecError::Checksum, "bit {bit}");
    }
    assert_eq!(
        decode_row(StateId(ID.0 ^ 1), &row).unwrap_err(),
        CodecError::Checksum,
        "other key"
    );
}

#[test]
fn an_unknown_format_is_reported() {
    let (state, reservations) = sample();
    let mut row = encode_row(ID, &state, &reservations);
    row[4] = 99;
    let crc = row_checksum(ID, &row[4..]);
    row[..4].copy_from_slice(&crc.to_le_bytes());
    assert_eq!(
        decode_row(ID, &row).unwrap_err(),
        CodecError::UnknownFormat(99)
    );
}

proptest! {
    #[test]
    fn rows_round_trip(
        checks in prop::collection::vec((0..500u64, 1..40u64), 0..80),
        permits in 1..200u64,
        window_ms in 1..100_000u64,
    ) {
        let limits = Limits::from(Limit::from_millis(permits, window_ms).unwrap());
        let mut state = KeyState::new();
        let mut now = SlotTime::ZERO;
        state.check(&limits, 0, now).unwrap();
        for (wait, cost) in checks {
            now = now.plus_ms(wait);
            state.check(&limits, cost, now).ok();
        }
        let row = encode_row(ID, &state, &Reservations::default());
        let decoded = decode_row(ID, &row).unwrap();
        prop_assert!(decoded.key.windows().eq(state.windows()));
        prop_assert_eq!(decoded.key.buckets(0), state.buckets(0));
        prop_assert_eq!(expires_at(&row).unwrap(), state.expires_at());
    }

    #[test]
    fn arbitrary_bytes_never_panic(
        bytes in prop::collection::vec(any::<u8>(), 0..300),
        valid_checksum in any::<bool>(),
    ) {
        let mut bytes = bytes;
        if valid_checksum && bytes.len() > 4 {
            bytes[4] = 1;
            let crc = row_checksum(ID, &bytes[4..]);
            bytes[..4].copy_from_slice(&crc.to_le_bytes());
            drop(decode_row(ID, &bytes));
            let crc = crc32fast::hash(&bytes[4..]);
            bytes[..4].copy_from_slice(&crc.to_le_bytes());
            commit_record::for_each_entry(&bytes, |_| {}).ok();
            for group in split_groups(OWNER, &bytes[4..]).flatten() {
                group.entries().for_each(drop);
            }
        } else {
            prop_assert!(decode_row(ID, &bytes).is_err());
            prop_assert!(commit_record::for_each_entry(&bytes, |_| ()).is_err());
        }
    }
}
