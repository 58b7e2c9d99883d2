//! Files as people, Windows and spreadsheets save them are read as meant, or refused with the cause.

use std::fs;
use std::process::Output;

use serde_json::json;
use tempfile::TempDir;

use super::ctl::{ctl, json_of, text};
use super::online::InProcessNode;
use crate::resp::logged_address;
use crate::support::{Sandbox, eventually, http};

const POLICIES: &str = "[policy.api]\nlimit = '2/hour'\ntier.pro = '600/hour'\n";
const STRAY_LIMITS: &str = "[policy.api]\nlimit = '2/hour'\n[policy.api.tier]\nlimits = '9/day'\n";
const ENVOY: &str = "\
domain: edge
descriptors:
  - key: remote_address
    rate_limit: { unit: minute, requests_per_unit: 5 }
";

/// The ways in which Notepad and PowerShell save `text`.
fn saved_on_windows(text: &str) -> [Vec<u8>; 2] {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    [text.into_bytes(), utf16]
}

/// Calls `run` with the words of `command`, followed by a file with these `contents`.
fn with_file(run: impl Fn(&[&str]) -> Output, command: &str, contents: impl AsRef<[u8]>) -> Output {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, contents).unwrap();
    let mut arguments: Vec<_> = command.split(' ').collect();
    arguments.push(file.to_str().unwrap());
    run(&arguments)
}

#[track_caller]
fn assert_refused(output: &Output, code: i32, cause: &str) {
    let printed = [text(&output.stdout), text(&output.stderr)].concat();
    assert_eq!(output.status.code(), Some(code), "{printed}");
    assert!(printed.contains(cause), "{printed}");
}

#[test]
fn every_command_reads_a_file_with_a_byte_order_mark() {
    let server = InProcessNode::from_toml(POLICIES);
    let run = |arguments: &[&str]| server.ctl(arguments);
    let plan = "{\"policy\":\"api\",\"key\":\"acme\",\"tier\":\"pro\"}\n";
    let log = "a - - [17/May/2015:10:00:02 +0000] \"GET /x HTTP/1.1\" 200 1\n";
    for (command, contents) in [
        ("policy diff", POLICIES),
        ("policy import envoy", ENVOY),
        ("override import", plan),
        ("policy replay --limit 1/min -o json", log),
    ] {
        let expected = with_file(run, command, contents);
        assert!(expected.status.success(), "{expected:?}");
        for saved in saved_on_windows(contents) {
            assert_eq!(with_file(run, command, saved), expected, "{command}");
        }
    }
}

#[test]
fn a_node_reads_all_its_files_with_a_byte_order_mark() {
    const TOKEN: &str = "alice-0123456789";
    for form in 0..2 {
        let sandbox = Sandbox::new(POLICIES);
        // The first start generates the certificates.
        sandbox.start().stop();
        fs::remove_dir_all(sandbox.data()).unwrap();
        let token_file = sandbox.policies().with_file_name("alice");
        fs::write(&token_file, TOKEN).unwrap();
        sandbox.write_settings(
            "[log]\nformat = 'json'\n[http]\nlisten = '127.0.0.1:0'\n\
             tokens = [{ file = 'alice', role = 'client' }]\n",
        );
        let certificates =
            ["ca.pem", "node.pem", "node.key"].map(|name| sandbox.certs().join(name));
        let others = [sandbox.policies(), sandbox.settings(), token_file];
        for file in certificates.iter().chain(&others) {
            let saved = saved_on_windows(&fs::read_to_string(file).unwrap());
            fs::write(file, &saved[form]).unwrap();
        }

        let node = sandbox.start();
        let header = format!("Authorization: Bearer {TOKEN}");
        let address = logged_address(&node, "serving HTTP");
        let reply = http::get(address, "/v1/check/api?key=k", &[&header]);
        assert_eq!(reply.json()["remaining"], 1);
    }
}

#[test]
fn plans_are_imported_from_a_table() {
    let server = InProcessNode::from_toml(POLICIES);
    let run = |arguments: &[&str]| server.ctl(arguments);
    let import = "override import --policy api";
    let [_, unicode_text] = saved_on_windows("policy\tkey\ttier\napi\tJosé\tpro\n");
    for (file, key) in [
        ("\u{feff}key,tier\r\nexcel,pro\r\n".as_bytes(), "excel"),
        (b"key,tier,reset_day\n\"A, Inc.\",pro,\n", "A, Inc."),
        (b"Key;Tier;Time zone\r\n;;\r\n007;pro;\r\n", "007"),
        (unicode_text.as_slice(), "José"),
    ] {
        let imported = with_file(run, import, file);
        assert_eq!(text(&imported.stdout), "imported 1 override\n");
        assert_eq!(server.json(&["override", "get", "api", key])["tier"], "pro");
    }

    let rounded = "key,tier\n1.2E+11,pro\n";
    for (command, file, code, cause) in [
        ("override import", "key,tier\na,pro", 1, "pass --policy"),
        (import, "policy,key,tier\nb,a,pro", 1, "--policy is `api`"),
        (
            import,
            "key,plan,reset_day\na,pro,2",
            1,
            "`plan` is unknown",
        ),
        (import, rounded, 1, "line 2: the key is a number in"),
        (import, "PK\x03\x04", 2, "save it as CSV"),
    ] {
        assert_refused(&with_file(run, command, file), code, cause);
    }
    let literal = with_file(run, &format!("{import} --literal"), rounded);
    assert_eq!(text(&literal.stdout), "imported 1 override\n");
}

#[test]
fn overrides_in_another_format_get_a_sample_line_that_works() {
    let server = InProcessNode::from_toml(POLICIES);
    let run = |arguments: &[&str]| server.ctl(arguments);
    for contents in [
        "api;acme;pro\r\n",
        "192.0.2.1\n192.0.2.2\n",
        "[\n  {\n    \"policy\": \"api\"\n  }\n]\n",
    ] {
        let refused = with_file(run, "override import --skip-invalid", contents);
        assert_refused(&refused, 1, "line 1: the file must start with a header");
        let printed = text(&refused.stderr);
        let sample = &printed[printed.find('{').unwrap()..=printed.find('}').unwrap()];
        assert!(with_file(run, "override import", sample).status.success());
    }
}

#[test]
fn an_exported_block_ends_when_it_would_have_ended() {
    let server = InProcessNode::from_toml(POLICIES);
    let is_blocked = |key| {
        !server
            .ctl(&["check", "api", key, "--peek"])
            .status
            .success()
    };
    server.json(&["block", "api", "long", "--for", "1day"]);
    let mut export = String::new();
    eventually("the short block is exported", || {
        server.json(&["block", "api", "short", "--for", "2s"]);
        export = text(&server.ctl(&["override", "export"]).stdout).to_owned();
        export.contains("short")
    });
    // The export notes its time when the reply has arrived, which is a little late.
    let import = || {
        with_file(
            |arguments| server.ctl(arguments),
            "override import -o json",
            &export,
        )
    };
    eventually("the short block has ended", || !is_blocked("short"));
    eventually("the import leaves it out", || {
        json_of(&import())["ended"] == 1
    });
    eventually("it stays ended", || !is_blocked("short"));
    assert_eq!(
        json_of(&import()),
        json!({"imported": 1, "ended": 1, "skipped": 0})
    );
    assert!(!is_blocked("short"));
    let left_ms = server.json(&["override", "get", "api", "long"])["expires_in_ms"].take();
    assert!(left_ms.as_u64().unwrap() < 86_400_000 - 1000, "{left_ms}");

    // A line that does not say when it was exported counts from now.
    let line = r#"{"policy":"api","key":"short","layer":"block","limits":["blocked"],"expires_in_ms":600000}"#;
    with_file(|arguments| server.ctl(arguments), "override import", line);
    assert!(is_blocked("short"));
}

#[test]
fn an_import_from_envoy_groups_ipv6_addresses() {
    let imported = with_file(ctl, "policy import envoy", ENVOY);
    assert!(
        text(&imported.stdout).contains("\nipv6_prefix = 64\n"),
        "{imported:?}"
    );
}

#[test]
fn yaml_that_would_exhaust_the_stack_or_the_memory_is_refused() {
    let nested = format!("{}x", "- ".repeat(100_000));
    let aliases = format!(
        "a: &a {}\nb: [{}]",
        "x".repeat(100_000),
        "*a,".repeat(20_000)
    );
    let links = (1..300).map(|n| format!("k{n}: &k{n} [*k{}]\n", n - 1));
    let nested_by_aliases = format!("k0: &k0 x\n{}", links.collect::<String>());
    for (yaml, cause) in [
        (&nested, "levels deep"),
        (&nested_by_aliases, "levels deep"),
        (&aliases, "with its aliases expanded"),
    ] {
        assert_refused(&with_file(ctl, "policy import envoy", yaml), 2, cause);
    }

    let embedded = format!("data:\n  file: |\n    descriptors:\n      {nested}\n");
    assert_refused(
        &with_file(ctl, "policy import envoy", embedded),
        1,
        "levels deep",
    );
}

#[test]
fn validate_refuses_a_file_that_is_too_long_for_a_cluster() {
    let overrides = (0..5000).map(|n| format!("override.k{n:0230} = 'blocked'\n"));
    let long = format!("{POLICIES}{}", overrides.collect::<String>());
    let limit = "a cluster accepts at most 1047552";
    assert_refused(&with_file(ctl, "config validate", &long), 1, limit);

    let sandbox = Sandbox::new(&long);
    let validate_node = |settings: &str| {
        sandbox.write_settings(settings);
        ctl(&["config", "validate", sandbox.settings().to_str().unwrap()])
    };
    assert!(validate_node("").status.success());
    assert_refused(
        &validate_node("cluster.join = ['127.0.0.1:7400']"),
        1,
        limit,
    );
}

#[test]
fn stored_policies_that_a_new_file_may_not_have_can_be_read_replaced_and_restored() {
    let server = InProcessNode::from_toml(STRAY_LIMITS);
    let run = |arguments: &[&str]| server.ctl(arguments);
    let cause = "the setting `limits` is under the header";
    assert_refused(&with_file(run, "config validate", STRAY_LIMITS), 1, cause);
    assert_refused(
        &with_file(run, "policy apply --yes", STRAY_LIMITS),
        2,
        cause,
    );

    let applied = with_file(run, "policy apply --yes", POLICIES);
    assert!(applied.status.success(), "{applied:?}");
    server.json(&["policy", "rollback", "--yes"]);
    assert!(text(&run(&["policy", "show"]).stdout).contains("limits = \"9/day\""));
}

#[tokio::test]
async fn a_node_refuses_an_ambiguous_file_and_keeps_its_policies() {
    let sandbox = Sandbox::new(POLICIES);
    sandbox.start().stop();
    fs::write(sandbox.policies(), STRAY_LIMITS).unwrap();
    let node = sandbox.start();
    let admin = sandbox.admin(&node).await;
    let refused = admin.apply_policies(STRAY_LIMITS).await.unwrap_err();
    assert!(
        refused.to_string().contains("the setting `limits`"),
        "{refused}"
    );
    assert!(admin.policy_file().await.unwrap().text.contains("pro = "));
}
