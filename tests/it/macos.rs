//! The scripts' branches for macOS, with stand-ins for its programs.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Output};

/// Writes the file in a child process. If this process had it open, so would a child that another
/// test starts at that moment, and Linux does not run a program that is open for writing.
fn write_program(path: &Path, text: &str) {
    let mut shell = Command::new("sh");
    shell.args(["-ec", r#"printf %s "$1" >"$2"; chmod +x "$2""#, "sh", text]);
    assert!(shell.arg(path).status().unwrap().success());
}

/// Runs a copy of `tools/dev`. The `PATH` has only the programs that the scripts may use on macOS.
fn run_dev(has_developer_tools: bool) -> Output {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    for directory in ["bin", "tools", "target/debug"] {
        fs::create_dir_all(root.join(directory)).unwrap();
    }
    for script in ["tools/dev", "tools/build", "tools/setup"] {
        let original = Path::new(env!("CARGO_MANIFEST_DIR")).join(script);
        write_program(&root.join(script), &fs::read_to_string(original).unwrap());
    }
    symlink("/usr/bin/dirname", root.join("bin/dirname")).unwrap();

    let xcode_select = if has_developer_tools { ":" } else { "exit 2" };
    for (program, body) in [
        ("bin/uname", "echo Darwin"),
        ("bin/xcode-select", xcode_select),
        ("bin/cargo", "echo cargo $1"),
        ("target/debug/ratelimitd", "echo ratelimitd $*"),
    ] {
        write_program(&root.join(program), &format!("#!/bin/sh\n{body}\n"));
    }

    let mut dev = Command::new(root.join("tools/dev"));
    dev.env_clear().env("PATH", root.join("bin"));
    dev.output().unwrap()
}

#[test]
fn tools_dev_needs_neither_debian_nor_gnu_programs() {
    let output = run_dev(true);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("cargo build"), "{stderr}");
    assert!(!stderr.contains("not found"), "{stderr}");
    assert_eq!(output.stdout, b"ratelimitd dev --nodes 3\n");
}

#[test]
fn tools_dev_says_how_to_install_the_compilers() {
    let output = run_dev(false);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(stderr.contains("xcode-select --install"), "{stderr}");
    assert!(!stderr.contains("cargo build"), "{stderr}");
}
