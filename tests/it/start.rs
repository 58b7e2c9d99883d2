//! `ratelimitd start` creates what a single node needs, and resumes on later runs.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use distributed_rate_limiter::{Credentials, Role};
use ratelimit_transport::tls::is_valid_for;
use tempfile::TempDir;

use crate::cli::ctl;
use crate::resp::{RedisConnection, reload};
use crate::support::http::{self, Reply};
use crate::support::{Log, Node, bin_dir, eventually, ratelimitd, set_long_timeouts};

/// Runs `start` in `dir`, on free ports.
fn spawn(dir: &Path, arguments: &[&str]) -> (Node, Log) {
    let mut command = Command::new(ratelimitd());
    command.arg("start").args(arguments);
    spawn_command(command, dir)
}

fn spawn_command(mut command: Command, dir: &Path) -> (Node, Log) {
    command.current_dir(dir);
    command.env("RATELIMITD_LISTEN", "localhost:0");
    command.env("RATELIMITD_HTTP_LISTEN", "localhost:0");
    set_long_timeouts(&mut command);
    command.env("RATELIMITD_STORAGE_MIN_FREE_SPACE", "0B");
    Node::spawn_with_stdout(command, ([127, 0, 0, 1], 0).into())
}

/// A node that has printed its banner.
struct Started {
    node: Node,
    banner: String,
    http: SocketAddr,
}

impl Started {
    fn new(dir: &Path, arguments: &[&str]) -> Self {
        let (node, stdout) = spawn(dir, arguments);
        assert!(stdout.wait_for("Ctrl-C").is_some(), "there is no banner");
        let console = stdout.wait_for("Console").unwrap();
        Self {
            node,
            banner: stdout.snapshot(),
            http: console.split('/').nth(2).unwrap().parse().unwrap(),
        }
    }

    fn check(&self, policy: &str) -> Reply {
        http::get(self.http, &format!("/v1/check/{policy}?key=alice"), &[])
    }

    fn accepts(&self, token: &str) -> bool {
        let header = format!("Authorization: Bearer {}", token.trim());
        http::get(self.http, "/v1/check/api?key=k", &[&header]).status != 401
    }

    /// Runs the banner's commands in a shell in another directory.
    fn assert_commands_work(&self) {
        let lines = self.banner.lines();
        let commands: Vec<_> = lines.filter(|line| line.starts_with("  ")).collect();
        let binaries = bin_dir().display().to_string();
        let path = std::env::var("PATH").unwrap();
        let output = Command::new("sh")
            .args(["-ec", &commands.join("\n")])
            .env("PATH", format!("{binaries}:{path}"))
            .env("no_proxy", "*")
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        assert!(output.stdout.starts_with(b"HTTP/1.1 200"), "{output:?}");
    }
}

#[test]
#[ignore = "needs curl (tools/test --all)"]
fn counts_policies_and_the_token_survive_a_kill() {
    let dir = TempDir::with_prefix("it's a dir").unwrap();
    let dir = dir.path();
    let mut first = Started::new(dir, &[]);
    assert_eq!(first.check("demo").json()["remaining"], 9);
    first.assert_commands_work();
    assert!(first.banner.contains("(created)"));
    assert!(!first.banner.contains("--require-token"));
    for path in ["/", "/metrics"] {
        assert_eq!(http::get(first.http, path, &[]).status, 200, "{path}");
    }

    let token_file = dir.join("data/admin.token");
    let token = fs::read_to_string(&token_file).unwrap();
    let mode = token_file.metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o077, 0);
    assert!(!first.banner.contains(token.trim()));

    let policy_file = dir.join("data/limits.toml");
    let sample = fs::read_to_string(&policy_file).unwrap();
    assert!(sample.lines().count() <= 15, "{sample}");
    let with_comment_enabled = sample.replace("# [", "[").replace("# limits", "limits");
    fs::write(&policy_file, with_comment_enabled).unwrap();
    eventually("the sample's commented policy is valid", || {
        first.check("llm").status != 404
    });

    let policies = "policy.demo.limit = '10/hour'\npolicy.own.limit = '100/week'\n";
    fs::write(&policy_file, policies).unwrap();
    eventually("the policy is added", || first.check("own").status == 200);
    first.node.kill();

    let mut second = Started::new(dir, &[]);
    assert!(second.banner.contains("(resumed)"));
    assert_eq!(second.check("demo").json()["remaining"], 8);
    let authorization = format!("Authorization: Bearer {}", token.trim());
    let listed = http::get(second.http, "/v1/policies", &[&authorization]);
    assert!(listed.body.contains("100/week"), "{listed:?}");
    second.node.stop();

    // A restored directory has neither, and must not fall back to the sample policies.
    fs::remove_file(policy_file).unwrap();
    fs::remove_dir_all(dir.join("data/certs")).unwrap();
    let third = Started::new(dir, &[]);
    assert_eq!(third.check("own").json()["remaining"], 98);
}

#[test]
#[ignore = "needs user namespaces (tools/test --all)"]
fn a_disk_that_is_not_mounted_is_not_taken_for_a_first_run() {
    for data_dir in ["disk", "disk/limiter/data"] {
        let home = TempDir::new().unwrap();
        fs::create_dir(home.path().join("disk")).unwrap();
        // Each mount is a new, empty disk, which lasts as long as its node.
        let starts = |mount: &str, option: &str| {
            let script = format!(r#"{mount}; exec "$0" start --data-dir {data_dir} {option}"#);
            let mut command = Command::new("unshare");
            command.args(["--map-root-user", "--mount", "sh", "-ec", &script]);
            command.arg(ratelimitd()).env("HOME", home.path());
            let (mut node, stdout) = spawn_command(command, home.path());
            let has_started = stdout.wait_for("Ctrl-C").is_some();
            if !has_started {
                assert_eq!(node.wait(), Some(1));
                assert!(node.log().wait_for_end().contains("pass --create"));
            }
            has_started
        };
        let mount = "mount -t tmpfs disk disk";
        assert!(starts(mount, ""));
        assert!(!starts("true", ""), "{data_dir}");
        assert_eq!(fs::read_dir(home.path().join("disk")).unwrap().count(), 0);
        assert!(starts(mount, ""), "the data was deleted on purpose");
        assert!(starts("true", "--create"));
    }
}

#[test]
#[ignore = "needs curl (tools/test --all)"]
fn a_first_run_that_dies_among_the_certificates_can_be_repeated() {
    let dir = TempDir::new().unwrap();
    // Files are limited to 512 bytes, which is enough for a key but not for a certificate.
    let interrupted = Command::new("sh")
        .args(["-c", r#"ulimit -c 0; ulimit -f 1; exec "$0" start"#])
        .arg(ratelimitd())
        .current_dir(&dir)
        .output()
        .unwrap();
    assert!(!interrupted.status.success());
    assert!(dir.path().join("data").exists());

    Started::new(dir.path(), &[]).assert_commands_work();
}

#[test]
#[ignore = "needs curl (tools/test --all)"]
fn an_exposed_node_asks_for_a_token_and_then_keeps_requiring_it() {
    let dir = TempDir::new().unwrap();
    let (mut refused, _) = spawn(dir.path(), &["--http", ":0"]);
    assert!(refused.log().wait_for("pass --require-token").is_some());
    assert_eq!(refused.wait(), Some(1));

    for arguments in [&["--http", ":0", "--require-token"][..], &["--http", ":0"]] {
        let started = Started::new(dir.path(), arguments);
        assert_eq!(started.check("api").status, 401);
        started.assert_commands_work();
    }
}

#[test]
fn require_token_also_closes_the_redis_port() {
    let dir = TempDir::new().unwrap();
    let arguments = ["--require-token", "--resp", ":0", "--log-format", "json"];
    let started = Started::new(dir.path(), &arguments);
    let token = fs::read_to_string(dir.path().join("data/client.token")).unwrap();

    let mut redis = RedisConnection::open(&started.node);
    assert_eq!(redis.send("RATELIMIT api alice"), "-NOAUTH");
    assert_eq!(redis.send(&format!("AUTH {}", token.trim())), "+OK");
    // The token is in no settings file, but a reload keeps it.
    assert!(reload(&started.node));
    assert_eq!(redis.send("RATELIMIT api alice"), "*5");
}

#[test]
fn a_reload_replaces_a_generated_token_that_was_retired_or_deleted() {
    let dir = TempDir::new().unwrap();
    let settings = dir.path().join("node.toml");
    let generated = dir.path().join("data/client.token");
    let read_token = || fs::read_to_string(&generated).unwrap();
    fs::write(&settings, "").unwrap();
    fs::write(dir.path().join("own"), "a-token-of-our-own").unwrap();
    drop(Started::new(dir.path(), &["--require-token"]));

    let started = Started::new(dir.path(), &["--config", "node.toml"]);
    let accepts = |token: &str| started.accepts(token);
    let retired = read_token();
    for text in ["http.tokens = [{ file = 'own', role = 'client' }]", ""] {
        fs::write(&settings, text).unwrap();
        assert!(reload(&started.node));
        assert!(!accepts(&retired));
    }

    let deleted = read_token();
    assert!(accepts(&deleted));
    fs::remove_file(&generated).unwrap();
    assert!(reload(&started.node));
    assert!(!accepts(&deleted) && accepts(&read_token()));
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_restart_neither_opens_the_node_nor_brings_a_retired_token_back() {
    let dir = TempDir::new().unwrap();
    let generated = dir.path().join("data/client.token");
    let read_token = || fs::read_to_string(&generated).unwrap();
    let start_with = |settings: &str| {
        fs::write(dir.path().join("node.toml"), settings).unwrap();
        Started::new(dir.path(), &["--config", "node.toml"])
    };
    let assert_is_replaced = |old: &str| {
        let started = start_with("");
        assert_eq!(started.check("api").status, 401);
        assert!(!started.accepts(old) && started.accepts(&read_token()));
    };
    fs::write(dir.path().join("own"), "a-token-of-our-own").unwrap();
    drop(Started::new(dir.path(), &["--require-token"]));

    let deleted = read_token();
    fs::remove_file(&generated).unwrap();
    assert_is_replaced(&deleted);

    // An entry that names the generated file does not retire it.
    let retired = read_token();
    let own = "{ file = 'own', role = 'client' }";
    let same = "{ file = 'data/../data/client.token', role = 'client' }";
    assert!(start_with(&format!("http.tokens = [{own}, {same}]")).accepts(&retired));
    assert_eq!(read_token(), retired);
    drop(start_with(&format!("http.tokens = [{own}]")));
    assert_is_replaced(&retired);

    for settings in ["http.allow_anonymous = true", ""] {
        assert_eq!(start_with(settings).check("api").status, 200);
    }
}

#[test]
fn settings_take_precedence_over_the_generated_files() {
    let dir = TempDir::new().unwrap();
    let dir = dir.path();
    let settings = "policies = 'limits.toml'\n\
                    http.token_file = 'token'\n\
                    cluster.advertise = 'limits.example:7400'\n";
    fs::write(dir.join("node.toml"), settings).unwrap();
    fs::write(dir.join("limits.toml"), "policy.own.limit = '5/day'").unwrap();
    fs::write(dir.join("token"), "a-token-of-our-own").unwrap();

    let started = Started::new(dir, &["--config", "node.toml", "--listen", ":0"]);
    assert_eq!(started.check("own").json()["remaining"], 4);
    assert!(!dir.join("data/limits.toml").exists());
    assert!(!dir.join("data/admin.token").exists());
    let credentials = Credentials::load(dir.join("data/certs"), Role::Node).unwrap();
    assert!(is_valid_for(&credentials, "limits.example"));
}

#[test]
fn a_foreign_directory_and_a_join_list_are_refused_without_writing_anything() {
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join("sales.csv"), "").unwrap();
    for (arguments, advice) in [
        (["--data-dir", "."], "choose another with --data-dir"),
        (["--join", "127.0.0.1:1"], "with `ratelimitd serve`"),
    ] {
        let (mut node, _) = spawn(dir.path(), &arguments);
        assert_eq!(node.wait(), Some(1));
        assert!(node.log().wait_for_end().contains(advice));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}

#[test]
fn ratelimitctl_uses_the_certificates_of_start_unless_told_otherwise() {
    let home = TempDir::new().unwrap();
    let home = home.path().canonicalize().unwrap();
    let mut started = Started::new(&home, &["--log-format", "json"]);
    started.node.wait_serving();
    let endpoint = started.node.address().to_string();
    let command = |dir: &Path, arguments: &str| {
        let mut command = ctl::command(&["--endpoints", &endpoint]);
        command.args(arguments.split(' ')).current_dir(dir);
        command
    };
    let assert_fails = |command: &mut Command, expected: &str| {
        let output = command.output().unwrap();
        assert!(!output.status.success(), "{output:?}");
        assert!(ctl::text(&output.stderr).contains(expected), "{output:?}");
    };

    // One needs the client's role, and one the admin's.
    for arguments in ["check demo alice", "policy list"] {
        let output = command(&home, arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    assert_fails(&mut command(&home, "status --certs mine"), "mine/ca.pem");
    assert_fails(
        command(&home, "status").env("RATELIMIT_CERTS", "mine"),
        "mine/ca.pem",
    );

    let elsewhere = home.join("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    let certs = elsewhere.join("data/certs");
    let missing = format!("none of these exists: {}", certs.display());
    assert_fails(&mut command(&elsewhere, "status"), &missing);

    // Another node's certificates are of no use here, and the error says which were tried.
    drop(Started::new(&elsewhere, &[]));
    let used = format!("{} were used by default", certs.display());
    for arguments in ["check demo alice", "policy list", "status", "ring"] {
        assert_fails(&mut command(&elsewhere, arguments), &used);
    }
}
