//! The warning about secret files that everybody can read.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use crate::cli::ctl::{ctl, text};
use crate::support::Sandbox;

const SETTINGS: &str = r#"
log.format = "json"
[http]
listen = "127.0.0.1:0"
token_file = "certs/admin.token"
tls_cert = "certs/client.pem"
tls_key = "certs/client.key"
"#;

const SECRETS: [&str; 5] = [
    "admin.token",
    "node.key",
    "client.key",
    "admin.key",
    "ca.key",
];

#[test]
#[ignore = "takes long (tools/test --all)"]
fn each_secret_that_everybody_can_read_is_reported_once() {
    let sandbox = Sandbox::new("[policy.api]\nlimit = \"5/hour\"\n");
    // The first start creates the certificates.
    sandbox.start().stop();
    sandbox.write_settings(SETTINGS);
    let certs = sandbox.certs();
    let dir = certs.to_str().unwrap();
    fs::write(certs.join("admin.token"), "secret-of-the-admin").unwrap();

    for (mode, expected) in [(0o644, 1), (0o640, 0)] {
        for file in SECRETS {
            fs::set_permissions(certs.join(file), Permissions::from_mode(mode)).unwrap();
        }
        let mut node = sandbox.start();
        let address = node.address().to_string();
        let status = ctl(&["status", "--certs", dir, "--endpoints", &address]);
        let issue = ctl(&["certs", "admin", "a", "--dir", dir, "--force"]);
        node.stop();

        let printed = node.log().wait_for_end() + text(&status.stderr) + text(&issue.stderr);
        for file in SECRETS {
            let warnings = printed.matches(&format!("{file} holds a secret")).count();
            assert_eq!(warnings, expected, "{file}: {printed}");
        }
    }
}
