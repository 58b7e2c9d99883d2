//! No command replaces a file that it could not have written itself, unless it is forced to.

use std::any::TypeId;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use tempfile::TempDir;

use super::command_tree::arguments;
use super::ctl::text;
use super::online::InProcessNode;

const POLICIES: &str = "[policy.api]\nlimit = \"5/hour\"\n";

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
    ("ratelimitd demo SVG",  "ratelimitd demo --svg out/f",                            "out/f"),
    ("ratelimitd start DATA_DIR", "ratelimitd start --listen 127.0.0.1:0 --data-dir out/f", "out/f"),
    ("ratelimitd serve DATA_DIR", "ratelimitd serve --listen 127.0.0.1:0 --create --data-dir out/f", "out/f"),
];

/// The arguments that name something that is only read, or created if it is missing.
#[rustfmt::skip]
const NOT_REPLACED: &[&str] = &[
    "CERTS", "certs admin CA", "certs client CA", "certs node CA", "cluster init RESTORE",
    "config validate FILE", "debug wal status DIR", "debug wal verify DIR", "override import FILE",
    "policy diff FIRST", "policy diff SECOND", "policy import envoy FILES", "policy replay LOG",
    "restore FILE", "ratelimitd dev POLICIES",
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
            let mut command = Command::new(env!("CARGO_BIN_EXE_ratelimitd"));
            command.args(rest);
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
