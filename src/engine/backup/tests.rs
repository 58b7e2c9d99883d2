use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::policy::{Durability, KeyOverride, Limits, PolicySet};
use ratelimit_core::protocol::backup::{BackupPolicies, SlotPart};
use ratelimit_core::protocol::client::{CheckRequest, PolicyKey, RequestBody, WireSource};
use ratelimit_core::types::{ClusterVersion, Slot, SlotSet, StateId};
use ratelimit_golden::assert_golden;

use super::page::read_part;
use super::*;
use crate::recovery::verify::is_initialized;
use crate::test_util::{check, open, open_engine, options, policies};
use crate::{CheckMode, Engine, NodeRole, OnEvicted, clock};

const HOUR_MS: u64 = 3_600_000;

/// An engine whose first `keys` keys have each used one of their 3 permits per hour.
fn source(keys: usize) -> Arc<Engine> {
    let mut options = options(None, NodeRole::Standalone);
    options.max_keys = 100_000;
    options.max_clock_error = Some(Duration::ZERO);
    let engine = open_engine(&options, &policies(Durability::Process)).unwrap();
    assert_eq!(check(&engine, 0..keys), vec![Ok(true); keys]);
    engine
}

/// Reads all slots, in parts of at most one row.
fn parts_of(engine: &Engine) -> Vec<SlotPart> {
    let mut parts = Vec::new();
    for slot in Slot::all() {
        let mut next = Some(StateId::first_in_slot(slot));
        while let Some(cursor) = next {
            let part = read_part(engine, cursor, 1).unwrap().unwrap().part;
            next = part.next.map(StateId);
            parts.push(part);
        }
    }
    parts
}

fn file_of(engine: &Engine, parts: Vec<SlotPart>) -> Vec<u8> {
    let mut file = Vec::new();
    let mut writer = BackupWriter::new(&mut file, header(engine)).unwrap();
    for part in parts {
        writer.write_part(part).unwrap();
    }
    writer.finish(BackupPolicies::default()).unwrap();
    file
}

fn restore_options(dir: &Path) -> RestoreOptions {
    RestoreOptions {
        data_dir: dir.to_owned(),
        accept_stale_usage: true,
        operator_wall_ms: clock::wall_now_ms(),
        max_clock_error: Some(Duration::ZERO),
        supported_version: ClusterVersion::NEWEST,
    }
}

fn restore(file: &[u8], restore_options: RestoreOptions) -> Result<Arc<Engine>, RestoreError> {
    let mut options = options(Some(&restore_options.data_dir), NodeRole::Standalone);
    options.supported_version = restore_options.supported_version;
    let mut restore = Restore::new(restore_options);
    for chunk in file.chunks(7) {
        restore.write(chunk)?;
    }
    restore.finish()?;
    Ok(open_engine(&options, &policies(Durability::Process)).unwrap())
}

fn used(engine: &Engine, key: usize) -> u64 {
    let key = format!("key-{key}");
    let inspection = engine.inspect(&PolicyKey::named("api", &key)).unwrap();
    inspection.limits[0].used
}

fn is_quarantined(engine: &Engine) -> bool {
    let inspection = engine.inspect(&PolicyKey::named("api", "key-0")).unwrap();
    inspection.quarantine_ms.is_some()
}

#[tokio::test]
async fn slots_that_are_split_into_parts_are_restored_under_new_ids() {
    let old = source(2000);
    let parts = parts_of(&old);
    assert!(parts.len() > Slot::count());

    let dir = tempfile::tempdir().unwrap();
    let new = restore(&file_of(&old, parts), restore_options(dir.path())).unwrap();
    assert!((0..2000).all(|key| used(&new, key) == 1));
    assert_ne!(new.info().cluster, old.info().cluster);
    assert_ne!(new.info().node, old.info().node);
}

/// A backup of one key with one grant, from a cluster at `version`.
fn backup_at(version: ClusterVersion) -> Vec<u8> {
    let mut options = options(None, NodeRole::Standalone);
    options.supported_version = version;
    let engine = open_engine(&options, &policies(Durability::Process)).unwrap();
    assert_eq!(check(&engine, 0..1), [Ok(true)]);
    file_of(&engine, parts_of(&engine))
}

#[tokio::test]
async fn a_backup_of_a_newer_version_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let newer = backup_at(ClusterVersion::INVENTED);
    let error = restore(&newer, restore_options(dir.path())).unwrap_err();
    assert!(matches!(error, RestoreError::UnsupportedVersion(_)));
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
}

#[tokio::test]
async fn a_newer_release_restores_the_rows_of_each_version_and_keeps_that_version() {
    for version in [ClusterVersion::OLDEST, ClusterVersion::INVENTED] {
        let dir = tempfile::tempdir().unwrap();
        let mut options = restore_options(dir.path());
        options.supported_version = ClusterVersion::INVENTED;
        let restored = restore(&backup_at(version), options).unwrap();
        assert_eq!(restored.versions().promised(), version);
        assert_eq!(used(&restored, 0), 1);
    }
}

#[tokio::test]
async fn the_age_of_a_backup_counts_only_as_far_as_it_is_certain() {
    let old = source(1);
    let mut parts = parts_of(&old);
    for part in &mut parts {
        *part.latest_wall_ms.as_mut().unwrap() -= 2 * HOUR_MS;
    }
    let file = file_of(&old, parts);
    let restore_with = |edit: fn(&mut RestoreOptions)| {
        let dir = tempfile::tempdir().unwrap();
        let mut options = restore_options(dir.path());
        options.accept_stale_usage = false;
        edit(&mut options);
        let new = restore(&file, options).unwrap();
        assert!(is_quarantined(&new), "however old the backup is");
        used(&new, 0)
    };

    assert_eq!(restore_with(|_| {}), 0, "the window has passed");
    assert_eq!(restore_with(|it| it.operator_wall_ms -= 2 * HOUR_MS), 1);
    assert_eq!(restore_with(|it| it.max_clock_error = None), 1);
    assert_eq!(
        restore_with(|it| it.max_clock_error = Some(Duration::from_secs(7200))),
        1
    );
}

#[tokio::test]
async fn a_restored_key_keeps_a_pause_beneath_an_admins_block() {
    let target = || PolicyKey::named("api", "key");
    let old = source(0);
    let value = KeyOverride::blocked().expires_in(Duration::from_millis(HOUR_MS));
    for body in [
        RequestBody::SetOverride {
            target: target(),
            value,
        },
        RequestBody::Pause {
            target: target(),
            duration_ms: 9 * HOUR_MS,
            literal: false,
        },
    ] {
        old.commands().execute(&body, OnEvicted::Load).unwrap();
    }

    let dir = tempfile::tempdir().unwrap();
    let new = restore(&file_of(&old, parts_of(&old)), restore_options(dir.path())).unwrap();
    let block = &new.inspect(&target()).unwrap().overrides[0];
    assert!(!block.automatic && block.expires_in_ms.unwrap() <= HOUR_MS);
    let decision = new.check_one("api", "key", 1).decision.unwrap();
    assert!(decision.decision(1).retry_after > Duration::from_millis(8 * HOUR_MS));
}

#[tokio::test]
async fn a_restored_unlimited_override_waits_until_the_loss_is_acknowledged() {
    let old = source(0);
    for (key, limits) in [("blocked", Limits::BLOCKED), ("free", Limits::UNLIMITED)] {
        let body = RequestBody::SetOverride {
            target: PolicyKey::named("api", key),
            value: KeyOverride::limits(limits),
        };
        old.commands().execute(&body, OnEvicted::Load).unwrap();
    }
    old.committer().flush().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut options = restore_options(dir.path());
    options.accept_stale_usage = false;
    let new = restore(&file_of(&old, parts_of(&old)), options).unwrap();

    let source_of = |key| new.check_one("api", key, 1).decision.map(|it| it.source);
    assert_eq!(source_of("blocked"), Ok(WireSource::Blocked));
    assert!(source_of("free").unwrap_err().is_counting_failure());
    assert_eq!(new.table().quarantines().lost_slots(), 0);

    new.quarantine().acknowledge_loss().await.unwrap();
    assert_eq!(source_of("free"), Ok(WireSource::Unlimited));
    assert!(is_quarantined(&new));
}

#[tokio::test]
async fn accepting_stale_usage_keeps_the_quarantines_of_earlier_losses() {
    let old = source(1);
    old.quarantine().begin(old.now());
    let dir = tempfile::tempdir().unwrap();
    let new = restore(&file_of(&old, parts_of(&old)), restore_options(dir.path())).unwrap();
    assert!(is_quarantined(&new));
}

#[tokio::test]
async fn a_slot_that_is_frozen_or_has_lost_its_overrides_is_not_read() {
    let engine = source(0);
    let [frozen, lost] = [1, 2].map(|number| Slot::new(number).unwrap());
    engine
        .slots()
        .freeze(&SlotSet::from_iter([frozen]))
        .await
        .unwrap();
    engine.quarantine().begin(engine.now());
    engine.table().quarantines().mark_overrides_lost(lost);

    let read = |slot| read_part(&engine, StateId::first_in_slot(slot), 1);
    assert!(matches!(read(frozen), Ok(None)));
    let error = read(lost).err().unwrap().to_string();
    assert!(error.contains("acknowledge-loss"), "{error}");
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn a_truncated_altered_extended_or_incomplete_file_is_refused() {
    let verify = |file: &[u8]| {
        let mut decoder = BackupDecoder::default();
        decoder.verify(file)?;
        decoder.finish()
    };
    let engine = source(100);
    let mut parts = parts_of(&engine);
    let file = file_of(&engine, parts.clone());
    assert_eq!(verify(&file).unwrap().rows, 100);

    let samples = (0..file.len()).step_by(997);
    for offset in (0..100).chain(samples).chain(file.len() - 40..file.len()) {
        assert!(verify(&file[..offset]).is_err(), "{offset} bytes");
        let mut altered = file.clone();
        altered[offset] ^= 1;
        assert!(verify(&altered).is_err(), "byte {offset}");
    }
    assert!(verify(&[&file[..], &[0]].concat()).is_err());
    assert_eq!(verify(b"{}"), Err(BackupFileError::NotABackup));
    assert_eq!(
        verify(b"ratelimit-backup\x09\0\0\0"),
        Err(BackupFileError::Version(9))
    );
    parts.pop();
    assert!(verify(&file_of(&engine, parts)).is_err());
}

#[tokio::test]
async fn a_backup_with_another_magic_number_is_refused_before_anything_is_written() {
    let old = source(1);
    let mut file = file_of(&old, parts_of(&old));
    file[..16].copy_from_slice(b"ratelimit+backup");
    let dir = tempfile::tempdir().unwrap();

    let error = restore(&file, restore_options(dir.path())).unwrap_err();
    let is_refused = matches!(error, RestoreError::File(BackupFileError::NotABackup));
    assert!(is_refused, "{error}");
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
}

#[tokio::test]
async fn a_restore_initializes_the_directory_completely_and_only_once() {
    let old = source(1);
    let file = file_of(&old, parts_of(&old));
    let dir = tempfile::tempdir().unwrap();
    let options = restore_options(dir.path());

    restore(&file[..file.len() - 1], options.clone()).unwrap_err();
    assert!(!is_initialized(dir.path()));
    assert!(!dir.path().join("database.staged").exists());

    drop(restore(&file, options.clone()).unwrap());
    let error = restore(&file, options).unwrap_err().to_string();
    assert!(error.contains("already holds"), "{error}");
    assert_eq!(used(&open(dir.path(), NodeRole::Standalone), 0), 1);
}

#[tokio::test]
async fn a_backup_has_the_marks_of_its_policies_from_version_3_on() {
    for (version, is_kept) in [(ClusterVersion::V2, false), (ClusterVersion::V3, true)] {
        let mut options = options(None, NodeRole::Standalone);
        options.supported_version = version;
        let old = open_engine(&options, &policies(Durability::Process)).unwrap();
        let block = RequestBody::SetOverride {
            target: PolicyKey::named("api", "stored-text"),
            value: KeyOverride::blocked(),
        };
        old.commands().execute(&block, OnEvicted::Load).unwrap();
        let request = CheckRequest {
            is_credential: true,
            ..CheckRequest::named("api", "token", 1)
        };
        let pending = old.check_single(&request, CheckMode::Consume);
        assert!(pending.decision.is_ok());

        let parts = parts_of(&old);
        let mut rows = parts.iter().flat_map(|part| &part.rows);
        if let Some(row) = rows.find(|row| StateId(row.id).is_system()) {
            assert_golden("backup/marks-row", "marks", &postcard::to_vec(row).unwrap());
        }
        // Until the upgrade is final, the text must be there after a rollback.
        let file = file_of(&old, parts);
        let has_text = String::from_utf8_lossy(&file).contains("stored-text");
        assert_eq!(has_text, !is_kept);
        let dir = tempfile::tempdir().unwrap();
        let new = restore(&file, restore_options(dir.path())).unwrap();
        assert_eq!(new.policy_summaries()[0].secret_keys, is_kept);

        old.activate_policies(&PolicySet::default()).unwrap();
        let under_removed_policy = PolicyKey::named("api", "token");
        assert!(old.resolver().shown_hash(&under_removed_policy).is_some());
    }
}
