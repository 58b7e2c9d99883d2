//! `override`, `block` and `unblock`.

use std::fs::{self, File};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::ctl::{ctl, text};
use super::online::InProcessNode;

const POLICIES: &str = r#"
[policy.api]
limit = "2/hour"
tier.pro = ["600/hour", "9000/calendar-month"]
override.banned = "blocked"

[policy.login]
limit = "1/hour"
block_for = "1day"
"#;

/// Runs a command whose arguments contain no spaces, and returns its exit code.
fn exit(server: &InProcessNode, command: &str) -> i32 {
    let arguments: Vec<_> = command.split(' ').collect();
    server.ctl(&arguments).status.code().unwrap()
}

fn run(server: &InProcessNode, command: &str) -> Value {
    server.json(&command.split(' ').collect::<Vec<_>>())
}

#[test]
fn an_override_is_set_shown_exported_imported_and_deleted() {
    let old = InProcessNode::from_toml(POLICIES);
    assert_eq!(exit(&old, "override get api acme"), 1);
    assert_eq!(exit(&old, "override set api acme --tier gold"), 4);
    assert_eq!(exit(&old, "override set api acme"), 2);
    let acme = json!({"policy": "api", "key": "acme", "layer": "permanent", "tier": "pro", "reset_day": 15});
    assert_eq!(
        run(&old, "override set api acme --tier pro --reset-day 15"),
        json!({"override": acme, "hidden_by": []})
    );
    assert_eq!(run(&old, "override get api acme"), acme);
    assert_eq!(run(&old, "inspect api acme")["overrides"], json!([acme]));
    assert_eq!(run(&old, "usage api acme")["overrides"], json!([acme]));
    assert_eq!(run(&old, "check api acme")["limit"], 600);
    run(&old, "override set login ci --limit unlimited --for 1day");
    assert_eq!(
        run(&old, "override list --policy api"),
        json!({"overrides": [acme], "truncated": false})
    );
    assert_eq!(run(&old, "override list --max 1")["truncated"], true);

    let dir = TempDir::new().unwrap();
    let path = dir.path().join("overrides.jsonl");
    let exported = old.json(&["override", "export", path.to_str().unwrap()]);
    assert_eq!(exported, json!({"exported": 2}));
    let new = InProcessNode::from_toml(POLICIES);
    let mut import = new.command(&["override", "import", "-"]);
    let imported = import.stdin(File::open(&path).unwrap()).output().unwrap();
    assert_eq!(
        text(&imported.stdout),
        "imported 2 overrides\n",
        "{imported:?}"
    );
    assert_eq!(run(&new, "override get api acme"), acme);
    assert_eq!(run(&new, "check login ci")["source"], "unlimited");
    assert!(run(&new, "override get login ci")["expires_in_ms"].is_u64());

    assert_eq!(exit(&new, "override delete api acme"), 2);
    run(&new, "override delete api acme --layer permanent");
    assert_eq!(exit(&new, "override get api acme"), 1);
    assert_eq!(run(&new, "check api acme")["limit"], 2);
}

#[test]
fn the_note_of_a_block_is_shown_to_admins_and_survives_an_export() {
    let old = InProcessNode::from_toml(POLICIES);
    let blocked = run(&old, "block api acme --note chargeback");
    assert_eq!(blocked["override"], run(&old, "override get api acme"));
    let printed = |command: &str| {
        let arguments: Vec<_> = command.split(' ').collect();
        text(&old.ctl(&arguments).stdout).to_owned()
    };
    for command in ["inspect api acme", "override get api acme", "override list"] {
        assert!(printed(command).contains("chargeback"), "{command}");
    }
    let denial = printed("check api acme");
    assert!(denial.contains("blocked by an admin"), "{denial}");
    assert!(!denial.contains("chargeback"), "{denial}");

    let dir = TempDir::new().unwrap();
    let path = dir.path().join("overrides.jsonl");
    let path = path.to_str().unwrap();
    old.json(&["override", "export", path]);
    let new = InProcessNode::from_toml(POLICIES);
    new.json(&["override", "import", path]);
    assert_eq!(run(&new, "override get api acme")["note"], "chargeback");
}

#[test]
fn usage_shows_the_tier_and_when_its_quota_resets_until_a_downgrade() {
    let server = InProcessNode::from_toml(POLICIES);
    run(&server, "override set api acme --tier pro");
    let usage = run(&server, "usage api acme");
    assert_eq!(usage["tier"], "pro");
    assert!(usage["limits"][1]["resets_at_ms"].is_u64(), "{usage}");
    assert_eq!(usage["limits"][1]["definition"], "9000/calendar-month");
    let table = server.ctl(&["usage", "api", "acme"]);
    assert!(text(&table.stdout).contains(" month "), "{table:?}");
    assert!(
        text(&table.stdout).contains("-01 00:00:00 UTC"),
        "{table:?}"
    );

    run(&server, "override set api acme --clear tier");
    let usage = run(&server, "usage api acme");
    assert_eq!(usage["tier"], Value::Null);
    assert_eq!(usage["limits"][0]["limit"], 2);
}

#[test]
fn an_import_with_an_invalid_line_sets_nothing_unless_told_to_skip_it() {
    let server = InProcessNode::from_toml(POLICIES);
    let line = |n| {
        format!(r#"{{"policy":"api","key":"k{n:04}","layer":"permanent","limits":["{n}/min"]}}"#)
    };
    // More than are in flight at once.
    let lines: Vec<String> = (1..=2000).map(line).collect();
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("overrides.jsonl");
    fs::write(&path, format!("{}\n{}\n", lines.join("\n"), line(0))).unwrap();
    let path = path.to_str().unwrap();

    let refused = server.ctl(&["override", "import", path]);
    assert_eq!(refused.status.code(), Some(1));
    assert!(
        text(&refused.stderr).contains("line 2001: `0` is not"),
        "{refused:?}"
    );
    assert_eq!(run(&server, "override list")["overrides"], json!([]));

    let imported = server.json(&["override", "import", path, "--skip-invalid"]);
    assert_eq!(
        imported,
        json!({"imported": 2000, "ended": 0, "skipped": 1})
    );
    let export = server.ctl(&["override", "export"]);
    let mut exported: Vec<_> = text(&export.stdout).lines().collect();
    exported.sort_unstable();
    assert_eq!(exported, lines);
}

#[test]
fn each_layer_is_exported_imported_and_lifted_by_itself() {
    let old = InProcessNode::from_toml(POLICIES);
    let plan = run(&old, "override set api acme --tier pro --reset-day 15")["override"].take();
    run(
        &old,
        "override set api acme --timezone Asia/Tokyo --for 1day",
    );
    run(&old, "block api acme --for 1day");
    // An automatic block is listed, but not exported.
    assert_eq!([(); 2].map(|()| exit(&old, "check login guess")), [0, 1]);
    let listed = run(&old, "override list --policy login");
    assert_eq!(listed["overrides"][0]["key"], "guess");

    let dir = TempDir::new().unwrap();
    let path = dir.path().join("overrides.jsonl");
    let path = path.to_str().unwrap();
    old.json(&["override", "export", path]);
    let new = InProcessNode::from_toml(POLICIES);
    assert_eq!(new.json(&["override", "import", path])["imported"], 3);
    assert_eq!(exit(&new, "check api acme"), 1);
    assert_eq!(run(&new, "inspect api acme")["overrides"][2], plan);
    assert_eq!(run(&new, "override get api acme --layer permanent"), plan);

    let deleted = run(&new, "override delete api acme --layer temporary");
    assert_eq!(deleted["lifted"]["timezone"], "Asia/Tokyo");
    assert_eq!(run(&new, "unblock api acme")["lifted"], true);
    assert_eq!(run(&new, "unblock api acme")["lifted"], false);
    assert_eq!(run(&new, "check api acme")["limit"], 600);
    assert_eq!(exit(&new, "unblock api banned"), 1);
}

#[test]
fn unblock_lifts_a_block_after_a_denial_and_keeps_the_override() {
    let server = InProcessNode::from_toml(POLICIES);
    let own = run(&server, "override set login special --limit 1/day")["override"].take();
    for (key, expected) in [("plain", json!([])), ("special", json!([own]))] {
        let check = format!("check login {key}");
        assert_eq!([exit(&server, &check), exit(&server, &check)], [0, 1]);
        let usage = run(&server, &format!("usage login {key}"));
        assert_eq!(usage["overrides"][0]["automatic"], true);
        assert_eq!(
            run(&server, &format!("unblock login {key}"))["lifted"],
            true
        );
        let state = run(&server, &format!("inspect login {key}"));
        assert_eq!(state["overrides"], expected);
        assert_eq!(state["limits"][0]["used"], 1);
    }
}

#[test]
fn unblock_names_reset_if_the_key_has_no_permit_left() {
    let server = InProcessNode::from_toml(POLICIES);
    let names_reset = |key| {
        let unblocked = server.ctl(&["unblock", "login", key]);
        text(&unblocked.stdout).contains("ratelimitctl reset")
    };
    assert_eq!(exit(&server, "check login spent"), 0);
    assert_eq!(exit(&server, "check login spent"), 1);
    assert!(names_reset("spent"));
    run(&server, "block login fresh");
    assert!(!names_reset("fresh"));
}

#[test]
fn one_command_lifts_only_the_blocks_from_block_for_even_while_they_are_suspended() {
    for secret_keys in [false, true] {
        let policy = format!("[policy.login]\nsecret_keys = {secret_keys}\n");
        let server =
            InProcessNode::from_toml(&format!("{policy}limit = '1/hour'\nblock_for = '1day'"));
        let dir = TempDir::new().unwrap();
        let apply = |settings: &str| {
            let path = dir.path().join("limits.toml");
            fs::write(&path, format!("{policy}{settings}")).unwrap();
            server.ctl(&["policy", "apply", path.to_str().unwrap(), "--yes"])
        };
        for key in ["victim", "paused", "banned"] {
            let check = format!("check login {key}");
            assert_eq!([exit(&server, &check), exit(&server, &check)], [0, 1]);
        }
        run(&server, "pause login paused 1hour");
        run(&server, "block login banned");

        let applied = apply("limit = '9/hour'");
        let advice = "`ratelimitctl unblock login --from-block-for`";
        assert!(text(&applied.stderr).contains(advice), "{applied:?}");
        assert_eq!(run(&server, "unblock login --from-block-for")["lifted"], 3);
        assert_eq!(run(&server, "unblock login --from-block-for")["lifted"], 0);

        assert!(
            apply("limit = '9/hour'\nblock_for = '1day'")
                .status
                .success()
        );
        assert_eq!(exit(&server, "check login victim"), 0);
        assert_eq!(exit(&server, "check login paused"), 1);
        assert_eq!(exit(&server, "check login banned"), 1);
    }
}

#[test]
fn a_rollback_names_the_command_that_releases_every_victim() {
    let policies = |limit: &str| {
        format!("[policy.login]\nlimit = '{limit}'\nblock_for = '1day'\noverride.ci = '99/s'")
    };
    let server = InProcessNode::from_toml(&policies("1000/hour"));
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("limits.toml");
    fs::write(&path, policies("1/hour")).unwrap();
    server.json(&["policy", "apply", path.to_str().unwrap(), "--yes"]);

    // Such a key is listed by its hash, which other commands refuse if the file has overrides.
    let like_a_hash = format!("hash:{:032x}-{:08x}", 1, 2);
    let checks = ["victim", &like_a_hash].map(|key| format!("check login {key}"));
    let check_all = || checks.each_ref().map(|check| exit(&server, check));
    assert_eq!([check_all(), check_all()], [[0, 0], [1, 1]]);

    let rolled_back = server.ctl(&["policy", "rollback", "--yes"]);
    let command = "unblock login --from-block-for";
    let advice = format!("`ratelimitctl {command}`");
    assert!(
        text(&rolled_back.stderr).contains(&advice),
        "{rolled_back:?}"
    );
    assert_eq!(check_all(), [1, 1]);

    let report = json!({"policy": "login", "lifted": 2, "not_lifted": 0});
    assert_eq!(run(&server, command), report);
    assert_eq!(check_all(), [0, 0]);
}

#[test]
fn set_changes_only_what_it_names_and_says_what_hides_it() {
    let server = InProcessNode::from_toml(POLICIES);
    let plan = run(&server, "override set api acme --tier pro");
    let moved = run(&server, "override set api acme --timezone Asia/Tokyo");
    assert_eq!(moved["override"]["tier"], "pro");
    assert_eq!(run(&server, "override set api acme --clear timezone"), plan);

    run(&server, "override set api acme --limit 5/min --for 14day");
    let hidden = server.ctl(&["override", "set", "api", "acme", "--limit", "9/min"]);
    let warning = "the temporary layer hides this change: 5/min; expires in";
    assert!(text(&hidden.stdout).contains(warning), "{hidden:?}");
    run(&server, "override delete api acme --layer temporary");
    assert_eq!(run(&server, "check api acme")["limit"], 9);
}

#[test]
fn whatever_can_be_set_can_be_exported_imported_and_lifted() {
    let server = InProcessNode::from_toml(POLICIES);
    assert_eq!(exit(&server, "block api 198.51.100.0/24"), 4);
    assert_eq!(exit(&server, "override set api trial-* --tier pro"), 4);
    run(&server, "block api 198.51.100.0/24 --literal");
    run(
        &server,
        "override set api trial-* --tier pro --reset-day 9 --literal",
    );
    run(&server, "override set api trial-* --limit 5/min --literal");

    let dir = TempDir::new().unwrap();
    let path = dir.path().join("overrides.jsonl");
    let path = path.to_str().unwrap();
    server.json(&["override", "export", path]);
    let misspelt = server.ctl(&["override", "export", path, "--policy", "apy"]);
    assert!(text(&misspelt.stderr).contains("no policy is named `apy`"));

    assert_eq!(run(&server, "unblock api 198.51.100.0/24")["lifted"], true);
    assert_eq!(server.json(&["override", "import", path])["imported"], 2);
    assert_eq!(exit(&server, "check api 198.51.100.0/24"), 1);
}

/// Imports `lines`, and returns the exit code and what was printed to stderr.
fn import(server: &InProcessNode, lines: &[&Value]) -> (i32, String) {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("overrides.jsonl");
    let lines: Vec<_> = lines.iter().map(ToString::to_string).collect();
    fs::write(&path, lines.join("\n")).unwrap();
    let output = server.ctl(&["override", "import", path.to_str().unwrap()]);
    (
        output.status.code().unwrap(),
        text(&output.stderr).to_owned(),
    )
}

/// Returns all that `config validate` prints about a valid policy with these settings.
fn validate_policy(settings: &str) -> String {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("limits.toml");
    fs::write(&path, format!("[policy.api]\n{settings}")).unwrap();
    let output = ctl(&["config", "validate", path.to_str().unwrap()]);
    assert!(output.status.success(), "{output:?}");
    format!("{}{}", text(&output.stdout), text(&output.stderr))
}

#[test]
fn an_import_refuses_the_keys_that_a_command_refuses() {
    let server = InProcessNode::from_toml(POLICIES);
    for key in ["203.0.113.0/24", "trial-*", "10.0.0.1:443"] {
        let mut line = json!({"policy": "api", "key": key, "limits": "blocked"});
        let (code, message) = import(&server, &[&line]);
        assert_eq!(code, 1, "{key}");
        assert!(message.contains(r#""literal": true"#), "{message}");

        line["literal"] = true.into();
        assert_eq!(import(&server, &[&line]), (0, String::new()));
    }
}

#[test]
fn an_import_notes_a_calendar_that_no_layer_of_the_key_uses() {
    let server = InProcessNode::from_toml(POLICIES);
    let trial = json!({"policy": "api", "key": "k", "tier": "pro", "expires_in_ms": 60_000});
    for line in [
        json!({"policy": "api", "key": "k", "reset_day": 3}),
        json!({"policy": "api", "key": "k", "reset_day": 3, "limits": "5/calendar-week"}),
        json!({"policy": "api", "key": "k", "timezone": "Asia/Tokyo"}),
    ] {
        let (code, message) = import(&server, &[&line]);
        assert_eq!(code, 0, "{message}");
        assert!(message.contains("applies only to"), "{line}: {message}");
        assert_eq!(import(&server, &[&line, &trial]), (0, String::new()));
    }
}

#[test]
fn the_policy_file_warns_of_addresses_that_it_does_not_match() {
    for (key, warns) in [
        ("10.0.0.1-10.0.0.9", true),
        ("10.0.0.1, 10.0.0.2", true),
        ("10.0.0.1:443", true),
        ("10.0.0.1 ", true),
        ("10.0.0.1", false),
        ("10.0.0.0/28", false),
    ] {
        let printed = validate_policy(&format!("limit = '1/s'\noverride.'{key}' = 'blocked'"));
        assert_eq!(printed.contains("warning:"), warns, "{key}: {printed}");
    }
}

#[test]
fn the_policy_file_warns_of_a_block_that_its_limits_outlast() {
    for (limits, block_for, warns) in [
        ("5/hour", "2s", true),
        ("5/hour", "1hour", false),
        ("5/calendar-day", "1hour", true),
        ("1/min burst 9", "2s", true),
        ("1/min burst 9", "1min", false),
        ("2 concurrent", "1hour", true),
        ("5/min, 20/hour", "10min", false),
    ] {
        let printed = validate_policy(&format!("limit = '{limits}'\nblock_for = '{block_for}'"));
        assert_eq!(printed.contains("warning:"), warns, "{limits}: {printed}");
    }
}

#[test]
fn set_reports_only_the_fields_that_it_has_replaced() {
    let server = InProcessNode::from_toml(POLICIES);
    run(
        &server,
        "override set api acme --limit 5/calendar-month --reset-day 15",
    );
    for (option, expected) in [
        ("--tier=pro", "note: this replaced: 5/calendar-month\n"),
        ("--timezone=Asia/Tokyo", ""),
        (
            "--clear=reset-day",
            "note: this replaced: months start on day 15\n",
        ),
    ] {
        let output = server.ctl(&["override", "set", "api", "acme", option]);
        assert_eq!(text(&output.stderr), expected, "{option}");
    }
}
