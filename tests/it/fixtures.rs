//! The data directory and the backup of each cluster version can be opened.
//! `tests/formats/write-fixtures` shows what they contain.

use std::fs::{self, File};
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use distributed_rate_limiter::{Client, KeyOverride, Limit};
use flate2::read::GzDecoder;
use tempfile::NamedTempFile;

use crate::support::{Machine, Sandbox, free_address, ratelimitctl};

/// Each key exists twice, and begins with the place where it was when the node was killed.
const PLACES: [&str; 2] = ["checkpoint", "wal"];

/// Without a wall clock, the time before a reboot does not age counts, however old a fixture is.
const NO_WALL_CLOCK: &str = "[clock]\nmax_error = \"off\"\n[log]\nformat = \"json\"\n";

fn fixtures() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats");
    let directories: Vec<_> = fs::read_dir(root)
        .unwrap()
        .map(|version| version.unwrap().path().join("fixtures"))
        .filter(|directory| directory.exists())
        .collect();
    assert!(!directories.is_empty());
    directories
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

async fn assert_permanent_overrides(admin: &Client, place: &str) {
    let pro = admin.peek("api", &format!("{place}-pro")).await.unwrap();
    assert_eq!(pro.limit, 500, "{place}");

    let blocked = admin.peek("api", &format!("{place}-blocked")).await;
    assert!(!blocked.unwrap().allowed, "{place}");

    let limits = "7000/calendar-month".parse().unwrap();
    let plan = KeyOverride::limits(limits)
        .reset_day(15)
        .timezone("Europe/Berlin");
    let stored = admin.get_override("quota", &format!("{place}-plan")).await;
    assert_eq!(stored.unwrap(), Some(plan), "{place}");
}

async fn assert_counts(client: &Client, place: &str) {
    for (policy, name, used, limit) in [
        ("api", "plain", 3, 100),
        ("api", "pro", 5, 500),
        ("api", "trial", 0, 200),
        ("bucket", "plain", 4, 20),
        ("jobs", "plain", 1, 5),
    ] {
        let key = format!("{place}-{name}");
        let usage = client.usage(policy, &key).await.unwrap();
        assert_eq!(usage.limits[0].used, used, "{policy} {key}");
        assert_eq!(usage.limits[0].limit, limit, "{policy} {key}");
    }

    let key = format!("{place}-plain");
    let inline = Limit::per_day(9);
    let usage = client.usage("signup", &key).limits(inline).await.unwrap();
    assert_eq!(usage.limits[0].used, 2, "signup {key}");
}

#[tokio::test]
async fn the_data_directory_of_every_version_opens() {
    for fixture in fixtures() {
        let policies = fs::read_to_string(fixture.join("limits.toml")).unwrap();
        let sandbox = Sandbox::new(&policies);
        sandbox.write_settings(NO_WALL_CLOCK);
        fs::create_dir(sandbox.data()).unwrap();
        run(Command::new("tar")
            .arg("-xzf")
            .arg(fixture.join("data.tar.gz"))
            .current_dir(sandbox.data()));

        let rebooted = Machine::new();
        let node = rebooted.start(&sandbox, free_address(Ipv4Addr::LOCALHOST.into()));
        let admin = sandbox.client_as_admin(&node).await;
        for place in PLACES {
            assert_permanent_overrides(&admin, place).await;
            assert_counts(&admin, place).await;
        }
    }
}

/// A restore ages counts by the age of the backup, so only what is permanent can be checked.
#[tokio::test]
async fn the_backup_of_every_version_is_restored() {
    for fixture in fixtures() {
        let compressed = File::open(fixture.join("backup.gz")).unwrap();
        let mut backup = NamedTempFile::new().unwrap();
        io::copy(&mut GzDecoder::new(compressed), &mut backup).unwrap();

        let sandbox = Sandbox::new("[policy.other]\nlimit = \"1/min\"\n");
        run(Command::new(ratelimitctl())
            .args(["restore", "--accept-stale-usage", "--data-dir"])
            .args([sandbox.data(), backup.path()]));

        let node = sandbox.start();
        let admin = sandbox.client_as_admin(&node).await;
        for place in PLACES {
            assert_permanent_overrides(&admin, place).await;
        }
    }
}
