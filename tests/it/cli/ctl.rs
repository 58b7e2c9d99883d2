//! Runs `ratelimitctl`.

use std::io::Write;
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use crate::support::ratelimitctl;

/// Runs `ratelimitctl` with `stdin` as its input and none of the caller's environment.
pub(crate) fn ctl_with(arguments: &[&str], stdin: &[u8]) -> Output {
    let mut child = command(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = child.stdin.take().unwrap();
    let bytes = stdin.to_vec();
    // The program may exit without reading its input.
    let writer = std::thread::spawn(move || input.write_all(&bytes).ok());
    let output = child.wait_with_output().unwrap();
    writer.join().unwrap();
    output
}

pub(crate) fn ctl(arguments: &[&str]) -> Output {
    ctl_with(arguments, b"")
}

pub(crate) fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(ratelimitctl());
    command
        .args(arguments)
        .env_remove("RATELIMIT_ENDPOINTS")
        .env_remove("RATELIMIT_CERTS");
    command
}

pub(crate) fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

pub(crate) fn json_of(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
        let out = text(&output.stdout);
        let err = text(&output.stderr);
        unreachable!("no JSON on stdout: {out}\nstderr: {err}")
    })
}
