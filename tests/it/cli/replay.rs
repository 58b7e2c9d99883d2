//! `policy replay`, and behaviour that all commands share.

use std::fs;
use std::io::Write;
use std::process::Stdio;

use serde_json::json;
use tempfile::TempDir;

use super::ctl::{command, ctl, ctl_with, json_of, text};

/// Two keys, timestamps out of order, and one malformed line.
const LOG: &str = "\
a - - [17/May/2015:10:00:02 +0000] \"GET /x?1 HTTP/1.1\" 200 1
a - - [17/May/2015:12:00:01 +0200] \"GET /x?2 HTTP/1.1\" 200 1
b - - [17/May/2015:10:00:01 +0000] \"GET /y HTTP/1.1\" 200 1
not a request
a - - [17/May/2015:10:00:00 +0000] \"GET /y HTTP/1.1\" 200 1
";

#[test]
fn replay_sums_up_as_json() {
    let output = ctl_with(
        &["policy", "replay", "-", "--limit", "2/min", "-o", "json"],
        LOG.as_bytes(),
    );
    assert_eq!(output.status.code(), Some(0));
    let expected = json!({
        "formats": {"combined": 4},
        "requests": 4, "keys": 2, "allowed": 3, "denied": 1, "shadow_denied": null,
        "skipped_lines": 1,
        "top": [{"key": "a", "requests": 3, "allowed": 2, "denied": 1, "shadow_denied": 0}],
    });
    assert_eq!(json_of(&output), expected);
    let stderr = text(&output.stderr);
    assert!(stderr.contains("line 4: unknown format"), "{stderr}");
}

#[test]
fn replay_rejects_a_concurrency_limit_and_an_unknown_zone() {
    for (arguments, expected) in [
        (
            ["--limit", "2 concurrent"],
            "cannot replay a concurrency limit",
        ),
        (["--timezone", "Mars/Olympus"], "is not a time zone"),
    ] {
        let arguments = [
            &["policy", "replay", "-", "--limit", "2/calendar-day"],
            &arguments[..],
        ]
        .concat();
        let output = ctl_with(&arguments, LOG.as_bytes());
        assert_eq!(output.status.code(), Some(2), "{arguments:?}");
        assert!(text(&output.stderr).contains(expected), "{arguments:?}");
    }
}

#[test]
fn replay_reads_plain_and_gzip_files_by_any_key() {
    let dir = TempDir::new().unwrap();
    let plain = dir.path().join("plain.gz");
    fs::write(&plain, LOG).unwrap();
    let zipped = dir.path().join("zipped.log");
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(LOG.as_bytes()).unwrap();
    fs::write(&zipped, encoder.finish().unwrap()).unwrap();
    for (by, keys) in [("ip", 2), ("path", 2), ("regex: ([0-9]+) 1$", 1)] {
        for log in [&plain, &zipped] {
            let log = log.to_str().unwrap();
            let output = ctl(&[
                "policy", "replay", log, "--limit", "1/s", "--by", by, "-o", "json",
            ]);
            assert_eq!(output.status.code(), Some(0), "{by}");
            assert_eq!(json_of(&output)["keys"], keys, "{by} in {log}");
        }
    }
}

/// Each sample has three requests of one client and two of another, all within a minute.
#[test]
fn replay_recognizes_common_formats_and_wrappers() {
    let samples = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/cli/logs")).unwrap();
    let samples: Vec<_> = samples.map(|entry| entry.unwrap().path()).collect();
    assert!(!samples.is_empty());
    for log in samples {
        let log = log.to_str().unwrap();
        let output = ctl(&["policy", "replay", log, "--limit", "2/min", "-o", "json"]);
        assert_eq!(output.status.code(), Some(0), "{log}");
        let report = json_of(&output);
        let counts = ["requests", "keys", "denied", "skipped_lines"].map(|name| &report[name]);
        assert_eq!(counts, [5, 2, 1, 0], "{log}");
        assert_eq!(report["top"][0]["key"], "192.0.2.1", "{log}");
    }
}

#[test]
fn replay_reads_lines_that_end_in_a_carriage_return() {
    let replay = |log: &str| {
        let arguments = ["policy", "replay", "-", "--limit", "2/min"];
        ctl_with(&arguments, log.as_bytes())
    };
    assert_eq!(replay(&LOG.replace('\n', "\r")), replay(LOG));
}

#[test]
fn replay_finds_the_client_behind_a_balancer_or_says_that_it_may_not() {
    let nginx = |peer: &str, header: &str| {
        let request = r#"[04/Jan/2027:10:00:01 +0000] "GET / HTTP/1.1" 200 5 "-" "a \"b\"""#;
        format!("{peer} - - {request} \"{header}\"\n")
    };
    let json = |peer: &str, header: &str| {
        let line =
            json!({"ts": 1_800_000_000, "remote_addr": peer, "http_x_forwarded_for": header});
        format!("{line}\n")
    };
    let client = "198.51.100.1";
    let cdn = "203.0.113.9";
    for (peer, header, flag, expected, warns) in [
        ("10.0.0.5", client, None, client, false),
        ("::1", "198.51.100.1, 10.0.0.4", None, client, false),
        ("10.0.0.5", "10.1.1.1", None, "10.1.1.1", false),
        (client, client, None, client, false),
        (client, "-", None, client, false),
        ("10.0.0.5", "-", None, "10.0.0.5", true),
        (cdn, client, None, cdn, true),
        (cdn, "192.0.2.6, 198.51.100.1", Some("1"), client, false),
        ("10.0.0.5", client, Some("0"), "10.0.0.5", false),
    ] {
        let mut arguments = vec!["policy", "replay", "-", "--limit", "1/min", "-o", "json"];
        arguments.extend(flag.iter().flat_map(|&count| ["--trusted-proxies", count]));
        let log = nginx(peer, header).repeat(2) + &json(peer, header).repeat(2);
        let output = ctl_with(&arguments, log.as_bytes());
        let report = json_of(&output);
        assert_eq!(report["keys"], 1, "{log}");
        assert_eq!(report["top"][0]["key"], expected, "{log}");
        assert_eq!(text(&output.stderr).contains("balancer"), warns, "{log}");
    }
}

#[test]
fn replay_exits_with_2_if_no_request_could_be_read() {
    for (log, by) in [("", "ip"), ("not a request\n", "ip"), (LOG, "user")] {
        let output = ctl_with(
            &["policy", "replay", "-", "--limit", "1/s", "--by", by],
            log.as_bytes(),
        );
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{log}");
        assert!(stderr.contains("no requests could be read"), "{stderr}");
        assert!(output.stdout.is_empty(), "{log}");
    }
}

#[test]
fn replay_limits_addresses_as_a_node_does() {
    let line =
        |ip: &str| format!("{ip} - - [17/May/2015:10:00:02 +0000] \"GET / HTTP/1.1\" 200 1\n");
    let log = ["2001:db8::1", "2001:db8::2:1", "192.0.2.1"].map(line);
    let output = ctl_with(
        &["policy", "replay", "-", "--limit", "1/min", "-o", "json"],
        log.concat().as_bytes(),
    );
    let report = json_of(&output);
    assert_eq!(report["keys"], 2, "{report}");
    assert_eq!(report["top"][0]["key"], "2001:db8::/64", "{report}");
}

#[test]
fn invalid_usage_exits_with_2_and_explains_on_stderr() {
    for (arguments, expected) in [
        (
            &["policy", "replay", "-", "--limit", "1/fortnight"][..],
            "fortnight",
        ),
        (
            &["policy", "replay", "-", "--limit", "1/s", "--by", "color"],
            "regex:PATTERN",
        ),
        (
            &["policy", "replay", "-", "--limit", "1/s", "--by", "regex:("],
            "unclosed group",
        ),
        (
            &["policy", "replay", "/nonexistent/log", "--limit", "1/s"],
            "/nonexistent/log",
        ),
        (
            &[
                "policy",
                "replay",
                "-",
                "--limit",
                "1/s",
                "--pattern",
                "(?<ip>.*)",
            ],
            "(?<time>",
        ),
        (&["policy", "replay", "-"], "--limit"),
        (&["policy", "replai"], "replay"),
        (&[], "Usage"),
    ] {
        let output = ctl(arguments);
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {stderr}");
        assert!(stderr.contains(expected), "{arguments:?}: {stderr}");
        assert!(output.stdout.is_empty(), "{arguments:?}");
    }
}

#[test]
fn a_closed_stdout_ends_the_command_quietly() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let log = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/cli/logs/compose.log");
    let output = command(&["policy", "replay", log, "--limit", "1/s"])
        .stdin(Stdio::null())
        .stdout(writer)
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
        .wait_with_output()
        .unwrap();
    assert_eq!(output.status.code(), Some(0));
    assert_eq!(text(&output.stderr), "");
}
