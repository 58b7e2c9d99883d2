//! Runs the guides' `console` blocks in `bash` against a real node that has their `toml` block as
//! its policies, and compares the output with the guide's.

use std::fmt::Write as _;
use std::process::Command;

use super::*;

/// The contents of the code blocks in `language`.
fn code_blocks<'a>(page: &'a str, language: &'a str) -> impl Iterator<Item = &'a str> {
    let blocks = page.split("```").skip(1).step_by(2);
    blocks.filter_map(move |block| block.strip_prefix(language)?.strip_prefix('\n'))
}

fn assert_guide_works(page: &str) {
    let node = TestNode::start(&code_blocks(page, "toml").collect::<String>());
    let mut script = String::new();
    let mut expected = String::new();
    // A command starts with a prompt and continues on indented lines. All other lines are output.
    for line in code_blocks(page, "console").flat_map(str::lines) {
        match line.strip_prefix("$ ").or_else(|| line.strip_prefix("  ")) {
            Some(command) => writeln!(script, "{command}").unwrap(),
            None => writeln!(expected, "{line}").unwrap(),
        }
    }
    assert!(!expected.is_empty(), "the guide documents no results");
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("admin.token"), TOKEN).unwrap();
    let output = Command::new("bash")
        .args(["-euo", "pipefail", "-c"])
        .arg(script.replace("127.0.0.1:7480", &node.address.to_string()))
        .env("no_proxy", "*")
        .current_dir(dir.path())
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {errors}", output.status);
    assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
}

#[test]
fn checking_over_http() {
    assert_guide_works(include_str!("../../../docs/guides/http.md"));
}

#[test]
fn limiting_per_user_and_per_address() {
    assert_guide_works(include_str!("../../../docs/guides/user-and-address.md"));
}

#[test]
fn protecting_a_login() {
    assert_guide_works(include_str!("../../../docs/guides/login.md"));
}

#[test]
fn building_an_llm_gateway() {
    assert_guide_works(include_str!("../../../docs/guides/llm-gateway.md"));
}

#[test]
fn plans_overrides_and_blocks() {
    assert_guide_works(include_str!("../../../docs/guides/overrides.md"));
}
