//! `usage` for many keys, and the order of a key's usage and its reset day.

use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::process::{Command, Output, Stdio};

use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::ctl::{json_of, text};
use super::online::InProcessNode;
use crate::support::{DevCluster, ratelimitctl};

const POLICIES: &str = r#"
[policy.api]
limits = ["50/hour", "1000/calendar-month"]
store_keys = true
tier.pro = ["9000/calendar-month", "500/calendar-day"]
tier.unmetered = "600/hour"

[policy.trial]
limit = "1000/calendar-month"
shadow = true
"#;

fn file_with(contents: &str) -> NamedTempFile {
    let mut file = NamedTempFile::new().unwrap();
    file.write_all(contents.as_bytes()).unwrap();
    file
}

fn line(key: &str, period: &str, used: u64) -> String {
    let quota = format!("calendar-{period}");
    json!({"key": key, "quota": quota, "used": used}).to_string() + "\n"
}

fn import(node: &InProcessNode, lines: &str, flags: &[&str]) -> Output {
    let file = file_with(lines);
    let command = ["usage", "api", "--import", file.path().to_str().unwrap()];
    node.ctl(&[&command, flags].concat())
}

fn used(node: &InProcessNode, key: &str) -> Value {
    let usage = node.json(&["usage", "api", key]);
    let limits = usage["limits"].as_array().unwrap();
    limits.iter().map(|limit| limit["used"].clone()).collect()
}

#[test]
fn usage_can_be_set_before_the_reset_day_but_a_grant_keeps_its_period() {
    let policies = file_with(POLICIES);
    let path = policies.path().to_str().unwrap();
    let dev = DevCluster::start("127.0.0.1:0", &["--policies", path]);
    let quota_after = |policy: &str, key: &str, steps: &[&str]| {
        let mut script = String::new();
        for step in steps {
            let step = step.replace("KEY", &format!("{policy} {key}"));
            writeln!(script, "ratelimitctl {step} >&2").unwrap();
        }
        let output = dev.shell(&format!(
            "{script}ratelimitctl usage {policy} {key} -o json"
        ));
        let usage = json_of(&output);
        let quota = usage["limits"].as_array().unwrap().last().unwrap();
        ["used", "resets_at_ms"].map(|field| quota[field].as_u64().unwrap())
    };
    let set = "usage KEY --set 1000/calendar-month=900";
    let check = "check KEY";

    // On any day but the first, one of these comes before the month's end, or long after it.
    for day in [2, 15, 31] {
        let set_day = &format!("override set KEY --reset-day {day}");
        let day_first = &format!("day-first-{day}");
        let usage_first = &format!("usage-first-{day}");
        assert_eq!(
            quota_after("api", usage_first, &[set, set_day]),
            quota_after("api", day_first, &[set_day, set]),
        );
        assert_eq!(
            quota_after("trial", usage_first, &[check, set, check, set_day]),
            quota_after("trial", day_first, &[check, set_day, set, check]),
        );

        let for_a_while = &format!("temporary-{day}");
        let [_, old_end] = quota_after("api", for_a_while, &[set]);
        let [used, new_end] = quota_after("api", for_a_while, &[&format!("{set_day} --for 1h")]);
        assert!(used == 900 && new_end >= old_end, "{day}");

        let granted = &format!("granted-{day}");
        let [_, old_end] = quota_after("api", granted, &[set, check]);
        let [used, new_end] = quota_after("api", granted, &[set_day]);
        assert!(used == 901 && new_end >= old_end, "{day}");
    }
}

#[test]
fn an_import_finds_each_quota_in_its_keys_plan() {
    let node = InProcessNode::from_toml(POLICIES);
    node.json(&["override", "set", "api", "acme", "--tier", "pro"]);
    node.json(&["check", "api", "ann"]);
    let lines = [
        line("ann", "month", 700),
        line("acme", "day", 40),
        line("acme", "month", 8000),
    ];
    for _ in 0..2 {
        let imported = import(&node, &lines.concat(), &["-o", "json"]);
        assert_eq!(json_of(&imported), json!({"imported": 3, "skipped": 0}));
        assert_eq!(used(&node, "ann"), json!([1, 700]));
        assert_eq!(used(&node, "acme"), json!([8000, 40]));
    }
}

#[test]
fn an_import_reads_what_pandas_and_our_own_listing_write() {
    let old = InProcessNode::from_toml(POLICIES);
    let from_pandas = r#"{"key":42,"quota":"calendar-month","used":420.0}"#;
    let lines = line("+4915112345", "month", 7) + from_pandas;
    let imported = import(&old, &lines, &[]);
    assert!(imported.status.success(), "{imported:?}");

    let listing = old.ctl(&["usage", "api", "--type", "calendar_quota", "-o", "csv"]);
    let table = text(&listing.stdout);
    let new = InProcessNode::from_toml(POLICIES);
    let of_other_policy = import(&new, &table.replace("\napi,", "\ntrial,"), &[]);
    assert!(text(&of_other_policy.stderr).starts_with("line 2: `policy` is `trial`"));
    assert!(import(&new, table, &[]).status.success());
    assert_eq!(used(&new, "42"), json!([0, 420]));
    assert_eq!(used(&new, "+4915112345"), json!([0, 7]));
}

#[test]
fn one_invalid_line_stops_an_import_unless_it_is_skipped() {
    let node = InProcessNode::from_toml(POLICIES);
    node.json(&["override", "set", "api", "big", "--tier", "unmetered"]);
    let valid = line("2001:db8::1", "month", 7);
    let cases = [
        (line("big", "month", 1), "the key has no calendar-month"),
        (line("2001:db8::2", "month", 1), "line 1 is for the same"),
        (line("bob", "moon", 1), "`quota` must be a period"),
        (line("", "month", 1), "`key` must have"),
        (line("192.0.2.0/24", "month", 1), "--literal"),
        (r#"{"key":"bob","used":1}"#.into(), "missing field `quota`"),
    ];
    for (invalid, reason) in &cases {
        let refused = import(&node, &format!("{valid}{invalid}"), &[]);
        let errors = text(&refused.stderr);
        assert_eq!(refused.status.code(), Some(1), "{errors}");
        assert!(errors.starts_with("line 2: "), "{errors}");
        assert!(errors.contains(reason), "{errors}");
        assert_eq!(used(&node, "2001:db8::1"), json!([0, 0]));
    }

    let lines = valid + &cases[0].0 + &cases[4].0;
    let partial = import(&node, &lines, &["--skip-invalid", "--literal"]);
    let report = "set the usage of 2 quotas\nskipped 1 invalid line\n";
    assert_eq!(text(&partial.stdout), report);
    assert_eq!(used(&node, "2001:db8::1"), json!([0, 7]));
}

#[test]
fn a_table_has_the_fullest_keys_and_names_the_formats_that_have_all() {
    let node = InProcessNode::from_toml(POLICIES);
    let key = |used| format!("k{used}");
    let lines: String = (1..=250).map(|n| line(&key(n), "month", n)).collect();
    assert!(import(&node, &lines, &[]).status.success());
    let fullest_first: Vec<_> = (1..=250).rev().map(key).collect();
    let list = |format| {
        let output = node.ctl(&["usage", "api", "--type", "calendar_quota", "-o", format]);
        text(&output.stdout).to_owned()
    };

    let table = list("table");
    let (rows, note) = table.trim_end().rsplit_once('\n').unwrap();
    let keys = rows.lines().skip(1).filter_map(|row| row.split(' ').next());
    assert_eq!(keys.collect::<Vec<_>>(), fullest_first[..100]);
    assert!(note.contains("100 of 250 keys") && note.contains("-o csv"));

    let csv = list("csv");
    let keys = csv.lines().skip(1).filter_map(|row| row.split(',').nth(1));
    assert_eq!(keys.collect::<Vec<_>>(), fullest_first);

    let json: Value = serde_json::from_str(&list("json")).unwrap();
    let entries = json["keys"].as_array().unwrap().iter();
    let keys = entries.filter_map(|entry| entry["key"].as_str());
    assert_eq!(keys.collect::<Vec<_>>(), fullest_first);
}

#[test]
#[ignore = "needs util-linux's script (tools/test --all)"]
fn a_slow_command_shows_its_progress_on_a_terminal() {
    let replay = r#"cat | "$CTL" policy replay - --limit 1/min"#;
    let mut terminal = Command::new("timeout")
        .args(["120", "script", "-qec", replay, "/dev/null"])
        .env("CTL", ratelimitctl())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut keyboard = terminal.stdin.take().unwrap();
    let mut screen = terminal.stdout.take().unwrap();
    let request = r#"a - - [17/May/2015:10:00:02 +0000] "GET / HTTP/1.1" 200 1"#;
    writeln!(keyboard, "{request}").unwrap();

    // The command cannot end while its input is open.
    let mut shown = Vec::new();
    while !shown.ends_with(b"read 1 line") {
        let mut byte = [0];
        screen.read_exact(&mut byte).expect("progress is shown");
        shown.extend(byte);
    }
    drop(keyboard);
    screen.read_to_end(&mut shown).unwrap();
    assert!(terminal.wait().unwrap().success());
}
