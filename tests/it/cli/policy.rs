//! `policy show`, `policy diff` and `policy apply`.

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
    let members = server.json(&["members"]);
    assert_eq!(members["members"][0]["policies"], active["policies"]);
    let back = server.json(&["policy", "apply", "--yes", &before]);
    assert_eq!(back["changes"][1]["details"][0], "limit 5/min → 10/min");
    server.json(&["policy", "diff", &before]);
    assert_eq!(server.ctl(&["policy", "show"]).stdout, shown.stdout);
}

#[test]
fn applying_to_a_single_node_warns_if_its_file_differs() {
    let server = InProcessNode::start(&[("api", &["10/min"])]);
    let dir = TempDir::new().unwrap();
    let own = file(&dir, "own", text(&server.ctl(&["policy", "show"]).stdout));
    let next = file(&dir, "next", "policy.api.limit = \"5/min\"\n");
    for (applied, differs) in [(&next, true), (&own, false)] {
        let output = server.ctl(&["policy", "apply", "--yes", applied]);
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(0), "{stderr}");
        assert_eq!(
            stderr.contains("this is a single node"),
            differs,
            "{stderr}"
        );
    }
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
