//! No command replaces a file that it could not have written itself, unless it is forced to.
//! And no command that root runs takes a file away from its owner.

use std::any::TypeId;
use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use tempfile::TempDir;

use super::command_tree::arguments;
use super::ctl::text;
use super::online::InProcessNode;
use crate::support::ratelimitd;

const POLICIES: &str = "[policy.api]\nlimit = \"5/hour\"\n";

/// The user and group of a service. They differ, so that neither can pass for the other.
const SERVICE: (u32, u32) = (1234, 5678);
const ROOT: (u32, u32) = (0, 0);

/// The arguments that name something to write. Each has a command that runs in a directory with a
/// CA in `ca` and a backup in `good`, and the file that it writes there.
#[rustfmt::skip]
const WRITTEN: &[(&str, &str, &str)] = &[
    ("backup FILE",          "backup out/f",                                           "out/f"),
    ("override export FILE", "override export out/f",                                  "out/f"),
    ("debug load HISTORY",   "debug load -p api -d 50ms --rate 100 --history out/f",   "out/f"),
    ("man DIR",              "man out",                                                "out/ratelimitctl.1"),
    ("certs init DIR",       "certs init --dir out",                                   "out/ca.key"),
    ("certs node DIR",       "certs node n --ca ca --dir out",                         "out/node.key"),
    ("certs client DIR",     "certs client c --ca ca --dir out",                       "out/client.key"),
    ("certs admin DIR",      "certs admin a --ca ca --dir out",                        "out/admin.key"),
    ("restore DATA_DIR",     "restore good --data-dir out/f",                          "out/f"),
    ("policy apply FILE",    "policy apply out/f --yes",                               "out/f"),
    ("ratelimitd man DIR",   "ratelimitd man out",                                     "out/ratelimitd.1"),
    ("ratelimitd start DATA_DIR", "ratelimitd start --listen 127.0.0.1:0 --data-dir out/f", "out/f"),
    ("ratelimitd serve DATA_DIR", "ratelimitd serve --listen 127.0.0.1:0 --create --data-dir out/f", "out/f"),
];

/// The arguments that name something that is only read, added to, or created if it is missing.
#[rustfmt::skip]
const NOT_REPLACED: &[&str] = &[
    "CERTS", "certs admin CA", "certs client CA", "certs node CA", "cluster init RESTORE",
    "config validate FILE", "debug wal status DIR", "debug wal verify DIR", "override import FILE",
    "policy diff FIRST", "policy diff SECOND", "policy import envoy FILES", "policy replay LOG",
    "usage IMPORT",
    "restore FILE", "certs revoke CA", "certs revoke CERTIFICATES", "ratelimitd dev POLICIES",
    "ratelimitd serve CERTS", "ratelimitd serve CONFIG", "ratelimitd serve HTTP_CERT",
    "ratelimitd serve HTTP_CLIENT_CA", "ratelimitd serve HTTP_KEY", "ratelimitd serve POLICIES",
    "ratelimitd start CERTS", "ratelimitd start CONFIG", "ratelimitd start HTTP_CERT",
    "ratelimitd start HTTP_CLIENT_CA", "ratelimitd start HTTP_KEY", "ratelimitd start POLICIES",
];

/// Runs a command in `dir`, whose arguments contain no spaces.
fn run(node: &InProcessNode, dir: &Path, line: &str) -> Output {
    let words: Vec<_> = line.split(' ').collect();
    let mut command = match &words[..] {
        ["ratelimitd", rest @ ..] => {
            let mut command = Command::new(ratelimitd());
            command.args(rest);
            command.env("RATELIMITD_HTTP_ALLOW_ANONYMOUS", "true");
            command
        }
        _ => node.command(&words),
    };
    command.current_dir(dir).output().unwrap()
}

#[track_caller]
fn succeed(node: &InProcessNode, dir: &Path, line: &str) {
    let output = run(node, dir, line);
    assert!(output.status.success(), "{line}: {}", text(&output.stderr));
}

#[test]
fn the_tables_have_every_argument_that_is_a_path() {
    let paths = arguments(|it| it.get_value_parser().type_id() == TypeId::of::<PathBuf>());
    let written = WRITTEN.iter().map(|(argument, ..)| argument);
    let listed: BTreeSet<_> = written
        .chain(NOT_REPLACED)
        .map(|&it| it.to_owned())
        .collect();
    let differences: Vec<_> = paths.symmetric_difference(&listed).collect();
    assert!(differences.is_empty(), "{differences:#?}");
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn no_command_replaces_a_file_of_another_kind() {
    let node = InProcessNode::from_toml(POLICIES);
    let dir = TempDir::new().unwrap();
    let dir = dir.path();
    fs::write(dir.join("limits.toml"), POLICIES).unwrap();
    let audit_line = r#"{"level":"INFO","policy":"api","key":"k","layer":"block"}"#;
    fs::write(dir.join("audit.log"), audit_line).unwrap();
    for line in [
        "block api k",
        "certs init --dir ca",
        "backup good",
        "override export export",
        "debug load -p api -d 50ms --rate 100 --history history",
    ] {
        succeed(&node, dir, line);
    }
    // Each file, and the argument that may replace it.
    let samples = [
        ("good", "backup FILE"),
        ("export", "override export FILE"),
        ("history", "debug load HISTORY"),
        ("limits.toml", "policy apply FILE"),
        ("ca/ca.key", ""),
        ("audit.log", ""),
    ];

    for &(argument, line, target) in WRITTEN {
        let target = dir.join(target);
        for (sample, owner) in samples {
            let contents = fs::read(dir.join(sample)).unwrap();
            fs::create_dir(dir.join("out")).unwrap();
            fs::write(&target, &contents).unwrap();

            let output = run(&node, dir, line);
            let context = format!("{line}, over {sample}: {}", text(&output.stderr));
            let is_own_kind = owner == argument;
            assert_eq!(output.status.success(), is_own_kind, "{context}");
            assert!(
                is_own_kind || fs::read(&target).unwrap() == contents,
                "{context}"
            );

            // Follow the advice once for each command, unless it takes many seconds.
            let advises_force = text(&output.stderr).contains("--force");
            if advises_force && sample == "ca/ca.key" && !argument.contains("demo") {
                succeed(&node, dir, &format!("{line} --force"));
                assert_ne!(fs::read(&target).unwrap(), contents, "{context}");
            }
            fs::remove_dir_all(dir.join("out")).unwrap();
        }
    }

    // An upgrade writes the pages again.
    succeed(&node, dir, "man out");
    succeed(&node, dir, "man out");
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_cluster_that_was_created_again_does_not_replace_the_copies_of_the_lost_one() {
    let lost = InProcessNode::from_toml(POLICIES);
    let created_again = InProcessNode::from_toml(POLICIES);
    let dir = TempDir::new().unwrap();
    let dir = dir.path();
    succeed(&lost, dir, "block api k");

    for (line, reason) in [
        ("backup copy", "a backup of another cluster"),
        ("override export copy", "there are none to write"),
    ] {
        // A script may create the file first, as `mktemp` does.
        fs::write(dir.join("copy"), "").unwrap();
        succeed(&lost, dir, line);
        let good = fs::read(dir.join("copy")).unwrap();

        let output = run(&created_again, dir, line);
        assert_eq!(output.status.code(), Some(2), "{line}");
        assert!(text(&output.stderr).contains(reason), "{output:?}");
        assert_eq!(fs::read(dir.join("copy")).unwrap(), good, "{line}");
        assert_eq!(fs::read_dir(dir).unwrap().count(), 1, "{line}");

        succeed(&created_again, dir, &format!("{line} --force"));
        assert_ne!(fs::read(dir.join("copy")).unwrap(), good, "{line}");
        succeed(&created_again, dir, line);
    }
}

fn give_to_service(path: &Path, mode: u32) {
    let (user, group) = SERVICE;
    chown(path, Some(user), Some(group)).unwrap();
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn owner_and_mode(path: &Path) -> ((u32, u32), u32) {
    let metadata = path.symlink_metadata().unwrap();
    ((metadata.uid(), metadata.gid()), metadata.mode() & 0o7777)
}

#[test]
#[ignore = "needs root (tools/test --all)"]
fn a_replaced_file_keeps_its_owner_group_and_mode() {
    let node = InProcessNode::from_toml(POLICIES);
    let dir = TempDir::new().unwrap();
    let dir = dir.path();
    succeed(&node, dir, "block api k");
    succeed(&node, dir, "certs init --dir ca");

    // A data directory is never replaced, and the demo takes many seconds.
    let is_tested = |argument: &str| !argument.ends_with("DATA_DIR") && !argument.contains("demo");
    for &(argument, line, target) in WRITTEN.iter().filter(|row| is_tested(row.0)) {
        let target = dir.join(target);
        // `policy apply` rewrites its file only if the policies change.
        let old_contents = "# policy-version: 0-0\n[policy.api]\nlimit = \"6/hour\"\n";
        fs::create_dir(dir.join("out")).unwrap();
        fs::write(&target, old_contents).unwrap();
        give_to_service(&target, 0o640);

        succeed(&node, dir, &format!("{line} --force"));
        assert_ne!(
            fs::read(&target).unwrap(),
            old_contents.as_bytes(),
            "{argument}"
        );
        assert_eq!(owner_and_mode(&target), (SERVICE, 0o640), "{argument}");
        fs::remove_dir_all(dir.join("out")).unwrap();
    }
}

#[test]
#[ignore = "needs root (tools/test --all)"]
fn what_root_creates_in_the_directory_of_a_service_belongs_to_the_service() {
    let node = InProcessNode::from_toml(POLICIES);
    let dir = TempDir::new().unwrap();
    let dir = dir.path();
    give_to_service(dir, 0o700);

    succeed(&node, dir, "certs init --dir new/certs");
    succeed(&node, dir, "backup copy");
    for (name, mode) in [
        ("new", 0o700),
        ("new/certs", 0o700),
        ("new/certs/ca.key", 0o600),
        ("copy", 0o600),
    ] {
        assert_eq!(owner_and_mode(&dir.join(name)), (SERVICE, mode), "{name}");
    }
}

#[test]
#[ignore = "needs root (tools/test --all)"]
fn another_user_gains_nothing_by_planting_a_link_or_a_file() {
    let node = InProcessNode::from_toml(POLICIES);
    let dir = TempDir::new().unwrap();
    let dir = dir.path();
    let secret = dir.join("secret");
    fs::write(&secret, "root's").unwrap();
    let secret_before = owner_and_mode(&secret);

    succeed(&node, dir, "certs init --dir certs");
    give_to_service(&dir.join("certs"), 0o700);
    let key = dir.join("certs/node.key");
    symlink(&secret, &key).unwrap();
    succeed(&node, dir, "certs node n --dir certs --force");
    assert_eq!(fs::read_to_string(&secret).unwrap(), "root's");
    assert_eq!(owner_and_mode(&secret), secret_before);
    assert_eq!(owner_and_mode(&key), (SERVICE, 0o600));

    fs::create_dir(dir.join("tmp")).unwrap();
    fs::set_permissions(dir.join("tmp"), Permissions::from_mode(0o1777)).unwrap();
    let planted = dir.join("tmp/copy");
    fs::write(&planted, "").unwrap();
    give_to_service(&planted, 0o666);
    succeed(&node, dir, "backup tmp/copy");
    assert_eq!(owner_and_mode(&planted), (ROOT, 0o600));
}

#[test]
#[ignore = "needs root (tools/test --all)"]
fn root_leaves_no_file_in_the_data_directory_of_a_service() {
    let node = InProcessNode::from_toml(POLICIES);
    let dir = TempDir::new().unwrap();
    let dir = dir.path();
    fs::write(dir.join("limits.toml"), POLICIES).unwrap();
    succeed(&node, dir, "backup good");
    succeed(&node, dir, "restore good --data-dir used");
    fs::create_dir(dir.join("empty")).unwrap();
    let tool = |line: &str| {
        let output = Command::new("sh")
            .args(["-ec", line])
            .current_dir(dir)
            .output();
        text(&output.unwrap().stdout).to_owned()
    };
    tool(&format!("chown -R {} empty used", SERVICE.0));

    // If a node did start, it would fail to listen on this address, and not run forever.
    for line in [
        "restore good --data-dir empty",
        "ratelimitd start --data-dir empty --http 203.0.113.1:1 --listen 127.0.0.1:0",
        "ratelimitd serve --data-dir used --create --http 203.0.113.1:1 --listen 127.0.0.1:0",
    ] {
        let output = run(&node, dir, line);
        assert!(!output.status.success(), "{line}");
        assert!(
            text(&output.stderr).contains("sudo -u '#1234'"),
            "{output:?}"
        );
    }
    succeed(&node, dir, "debug wal verify used");
    assert_eq!(tool("find empty used -user root"), "");
}
