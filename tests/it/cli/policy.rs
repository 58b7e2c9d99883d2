//! The subcommands of `policy`.

use tempfile::TempDir;

use super::ctl::text;
use super::online::InProcessNode;

/// Writes a file and returns its path.
fn file(dir: &TempDir, name: &str, text: &str) -> String {
    let path = dir.path().join(name);
    std::fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

#[test]
fn the_output_of_show_can_be_applied_again() {
    let server = InProcessNode::start(&[("api", &["10/min"])]);
    let dir = TempDir::new().unwrap();
    let shown = server.ctl(&["policy", "show"]);
    let before = file(&dir, "before", text(&shown.stdout));
    let next = file(&dir, "next", "policy.api.limit = \"5/min\"\n");
    server.json(&["policy", "apply", "--yes", &next]);
    let active = server.json(&["policy", "show"]);
    assert_eq!(active["text"], "policy.api.limit = \"5/min\"\n");
    let members = server.json(&["ring", "--node"]);
    assert_eq!(members["members"][0]["policies"], active["policies"]);
    let back = server.json(&["policy", "apply", "--yes", "--force", &before]);
    assert_eq!(back["changes"][1]["details"][0], "limit 5/min → 10/min");
    server.json(&["policy", "diff", &before]);
    let after_version = |stdout: &[u8]| text(stdout).split_once('\n').unwrap().1.to_owned();
    assert_eq!(
        after_version(&server.ctl(&["policy", "show"]).stdout),
        after_version(&shown.stdout)
    );
}

#[test]
fn a_file_that_predates_another_operators_change_is_refused() {
    let server = InProcessNode::start(&[("api", &["10/min"]), ("login", &["5/min"])]);
    let dir = TempDir::new().unwrap();
    let edited = |name, from, to| {
        let shown = server.ctl(&["policy", "show"]);
        file(&dir, name, &text(&shown.stdout).replace(from, to))
    };
    let assert_refused = |path: &str, active: &str| {
        let output = server.ctl(&["policy", "apply", "--yes", path]);
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(4), "{stderr}");
        assert!(
            stderr.contains("would undo") && stderr.contains("--force"),
            "{stderr}"
        );
        server.json(&["policy", "diff", active]);
    };
    let alice = edited("alice", "10/min", "20/min");
    let bob = edited("bob", "5/min", "3/min");
    server.json(&["policy", "apply", "--yes", &alice]);
    assert_refused(&bob, &alice);

    // Alice's own change does not make her file stale, but Bob's does.
    let again = std::fs::read_to_string(&alice).unwrap();
    file(&dir, "alice", &again.replace("20/min", "30/min"));
    server.json(&["policy", "apply", "--yes", &alice]);
    let bob = edited("bob", "5/min", "3/min");
    server.json(&["policy", "apply", "--yes", &bob]);
    assert_refused(&alice, &bob);
    server.json(&["policy", "apply", "--yes", "--force", &alice]);
    server.json(&["policy", "diff", &alice]);
}

#[test]
fn earlier_versions_are_listed_compared_and_rolled_back_to() {
    let server = InProcessNode::start(&[("api", &["10/min"])]);
    let dir = TempDir::new().unwrap();
    let first = server.json(&["policy", "show"]);
    let longer = text(&server.ctl(&["policy", "show"]).stdout).replace("10/min", "10/hour");
    let applied = server.ctl(&["policy", "apply", "--yes", &file(&dir, "next", &longer)]);
    assert!(text(&applied.stdout).contains("if it stays idle"));
    assert_eq!(server.json(&["policy", "show", "1"]), first);

    let diff = server.ctl(&["policy", "diff", "1", "2"]);
    assert_eq!(diff.status.code(), Some(1));
    assert!(text(&diff.stdout).contains("limit 10/min → 10/h"));

    assert_eq!(server.json(&["policy", "rollback", "--yes"])["version"], 3);
    server.json(&["policy", "diff", "1"]);
    assert_eq!(
        server.json(&["policy", "rollback", "1", "--yes"])["applied"],
        false
    );
    let unknown = server.ctl(&["policy", "rollback", "9", "--yes"]);
    assert_eq!(unknown.status.code(), Some(4));

    let versions = &server.json(&["policy", "history"])["versions"];
    assert_eq!(versions[0]["policies"], first["policies"]);
    let author = |index: usize| versions[index]["applied_by"].as_str().unwrap();
    assert!(!author(0).starts_with("policy file"), "{versions}");
    assert!(
        author(2).starts_with("policy file of 127.0.0.1:"),
        "{versions}"
    );
}

#[test]
fn an_empty_file_is_not_applied() {
    let server = InProcessNode::start(&[]);
    let dir = TempDir::new().unwrap();
    let some = file(&dir, "some", "policy.api.limit = \"5/min\"\n");
    server.json(&["policy", "apply", "--yes", &some]);
    let empty = file(&dir, "empty", "");
    let output = server.ctl(&["policy", "apply", "--yes", &empty]);
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(4), "{stderr}");
    assert!(stderr.contains("nothing was applied"), "{stderr}");
    server.json(&["policy", "diff", &some]);
}

#[test]
fn commands_name_unlimited_and_blocked_keys_and_grouped_addresses() {
    let server = InProcessNode::start(&[]);
    let dir = TempDir::new().unwrap();
    let policies = r#"
        allow_inline_limits = true
        policy.api.limit = "blocked"
        policy.api.override = { partner = "unlimited", "2001:db8::/32" = "5/hour" }
    "#;
    server.json(&["policy", "apply", "--yes", &file(&dir, "next", policies)]);
    for command in ["check", "usage", "inspect"] {
        for (key, expected) in [("partner", "unlimited"), ("other", "blocked")] {
            let output = server.ctl(&[command, "api", key]);
            let stdout = text(&output.stdout);
            assert!(stdout.contains(expected), "{command}: {stdout}");
            assert!(!stdout.contains("991"), "{command}: {stdout}");
        }
    }
    server.json(&["check", "api", "2001:db8::1"]);
    let inspected = server.json(&["inspect", "api", "2001:db8::2"]);
    assert_eq!(inspected["key"], "2001:db8::/64");
    assert_eq!(inspected["limits"][0]["used"], 1);

    let inline = server.json(&["check", "own", "k", "--limit", "9 per hour; 3 per minute"]);
    assert_eq!(inline["limit"], 3);
    let refused = server.ctl(&["check", "own", "k", "--limit", "unlimited"]);
    assert_eq!(refused.status.code(), Some(2));
}
