//! A node that is denied access to a file says who it is, who owns the file, and what to run.

use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::support::{Node, ratelimitctl, ratelimitd};

/// The user of the container image.
const USER: u32 = 10001;

/// Every advice starts like this.
const RUNS_AS: &str = "this process runs as user 10001";

/// A directory that root owns, and in which [`USER`] runs nodes.
struct Host {
    dir: TempDir,
}

impl Host {
    fn new() -> Self {
        let dir = TempDir::with_prefix("it's a dir").unwrap();
        let host = Self { dir };
        // The build and its libraries may be in a home directory that the user cannot enter.
        host.run_as_root(
            r#"chmod 755 .
               mkdir bin
               cp "$DAEMON" $(ldd "$DAEMON" | grep -o '/[^ ]*' | grep -Ev '^(/usr)?/lib') bin"#,
        );
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().canonicalize().unwrap().join(name)
    }

    fn run_as_root(&self, script: &str) {
        let output = Command::new("sh")
            .args(["-ec", &format!("umask 022; {script}")])
            .env("DAEMON", ratelimitd())
            .env("CTL", ratelimitctl())
            .current_dir(&self.dir)
            .output()
            .unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    }

    fn spawn(&self, arguments: &str) -> Node {
        let mut command = Command::new(self.path("bin/ratelimitd"));
        command.args(arguments.split(' '));
        command.args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]);
        command.env("LD_LIBRARY_PATH", self.path("bin"));
        command.env("RATELIMITD_STORAGE_MIN_FREE_SPACE", "0B");
        command.env_remove("RUST_LOG").stdin(Stdio::null());
        command.current_dir(&self.dir).uid(USER).gid(USER);
        Node::spawn(command, ([127, 0, 0, 1], 0).into())
    }

    /// Asserts that the node does not start because of `obstacle`, and follows its advice.
    fn fail_and_follow_advice(&self, arguments: &str, obstacle: &str) {
        let mut node = self.spawn(arguments);
        assert_eq!(node.wait(), Some(1));
        self.follow_advice(&node.log().wait_for_end(), obstacle);
    }

    fn follow_advice(&self, message: &str, obstacle: &str) {
        let path = self.path(obstacle);
        let ownership = format!("{}, which belongs to user 0 (root)", path.display());
        let (_, advice) = message.split_once(RUNS_AS).expect(message);
        assert!(advice.contains(&ownership), "{message}");
        let command = advice.split('`').nth(1).expect(message);
        self.run_as_root(command);
    }

    /// Starts a node, and waits until it serves.
    fn start(&self, arguments: &str) -> Node {
        let node = self.spawn(arguments);
        assert!(node.log().wait_for("serving HTTP").is_some());
        node
    }
}

#[test]
#[ignore = "needs root (tools/test --all)"]
fn the_advice_on_a_data_directory_that_root_owns_works() {
    let host = Host::new();
    let start = "start --data-dir mount/data";
    host.run_as_root("mkdir mount");
    host.fail_and_follow_advice(start, "mount");
    host.start(start).stop();

    for entry in ["", "/lock", "/watermark", "/database/CURRENT"] {
        let path = format!("mount/data{entry}");
        host.run_as_root(&format!("chown root {path}; chmod go= {path}"));
        host.fail_and_follow_advice(start, &path);
    }
    host.start(start).stop();
}

#[test]
#[ignore = "needs root (tools/test --all)"]
fn a_joining_node_does_not_take_closed_certificates_for_missing_ones() {
    let host = Host::new();
    host.run_as_root(
        r#""$CTL" certs init --dir certs
           "$CTL" certs node node --dir certs
           echo "policy.api.limit = '1/s'" >limits.toml
           install -d -o 10001 data"#,
    );
    let serve = "serve --certs certs --join 127.0.0.1:1";
    host.fail_and_follow_advice(serve, "certs");
    // The node could now read its keys, but would not find the revocation lists.
    host.run_as_root("chown root certs; chmod 711 certs");
    host.fail_and_follow_advice(serve, "certs");
    let node = host.spawn(serve);
    assert!(node.log().wait_for("waiting to join").is_some());
}

#[test]
#[ignore = "needs root (tools/test --all)"]
fn the_advice_on_each_file_that_a_node_reads_works_at_a_start_and_at_a_reload() {
    let host = Host::new();
    host.run_as_root(
        r#"install -d -o 10001 data
           "$CTL" certs init --dir ca
           "$CTL" certs node node --ca ca --dir certs
           chmod 755 certs
           "$CTL" certs node web --ca ca --dir archive
           ln -s archive/node.pem web.pem
           ln -s archive/node.key web.key
           umask 077
           echo "policy.api.limit = '1/s'" >limits.toml
           echo 0123456789abcdef0123456789abcdef >admin.token
           echo "http = { token_file = 'admin.token', tls_cert = 'web.pem', tls_key = 'web.key' }" \
               >node.toml"#,
    );
    let serve = "serve --create --follow-policies --config node.toml --certs certs";
    for obstacle in [
        "node.toml",
        "certs/node.key",
        "limits.toml",
        "admin.token",
        "archive",
        "web.key",
    ] {
        host.fail_and_follow_advice(serve, obstacle);
    }
    let mut node = host.start(serve);

    for file in [
        "node.toml",
        "certs/node.key",
        "admin.token",
        "web.key",
        "limits.toml",
    ] {
        let seen = node.log().len();
        host.run_as_root(&format!("chown root {file}; chmod 600 {file}"));
        node.signal("HUP");
        let error = node.log().wait_for_after(seen, &format!("{file}, which"));
        host.follow_advice(&error.unwrap(), file);
    }
    node.stop();
    host.start(serve).stop();
}
