//! Keys cannot drive the terminal that shows them.

use std::process::Command;

use serde_json::Value;

use super::ctl::text;
use super::online::InProcessNode;
use crate::support::ratelimitctl;

const POLICIES: &str = "[policy.api]\nlimit = '2/hour'\n";

/// A control sequence introducer, a right-to-left override, and a tag.
const HOSTILE: [char; 3] = ['\u{9b}', '\u{202e}', '\u{e0041}'];

fn key() -> String {
    ['é'].into_iter().chain(HOSTILE).collect()
}

#[test]
fn json_has_a_keys_invisible_characters_as_escapes() {
    let node = InProcessNode::from_toml(POLICIES);
    let key = key();
    node.json(&["block", "api", &key]);
    for arguments in [
        &["override", "get", "api", &key, "-o", "json"][..],
        &["override", "export"],
    ] {
        let output = node.ctl(arguments);
        let printed = text(&output.stdout);
        assert!(!printed.contains(HOSTILE), "{printed:?}");
        assert_eq!(serde_json::from_str::<Value>(printed).unwrap()["key"], key);
    }
}

#[test]
#[ignore = "needs util-linux's script (tools/test --all)"]
fn a_policy_file_is_escaped_only_on_a_terminal() {
    let key = key();
    let node = InProcessNode::from_toml(&format!("{POLICIES}override.'{key}' = 'blocked'"));
    assert!(text(&node.ctl(&["policy", "show"]).stdout).contains(&key));

    let ctl = node.command(&[]);
    let environment = ctl.get_envs().filter_map(|(name, it)| Some((name, it?)));
    let terminal = Command::new("script")
        .args(["-qec", r#""$CTL" policy show"#, "/dev/null"])
        .envs(environment)
        .env("CTL", ratelimitctl())
        .output()
        .unwrap();
    let shown = text(&terminal.stdout);
    assert!(shown.contains('é') && !shown.contains(HOSTILE), "{shown:?}");
}
