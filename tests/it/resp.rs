//! The Redis protocol of a real node.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};

use crate::support::{Sandbox, field};

/// Sends an inline command and returns the first line of the reply.
fn send(connection: &mut BufReader<TcpStream>, command: &str) -> String {
    let request = format!("{command}\r\n");
    connection.get_mut().write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    connection.read_line(&mut response).unwrap();
    response.trim_end().to_owned()
}

#[test]
fn sighup_reloads_the_password_and_keeps_the_old_one_if_the_file_is_invalid() {
    let sandbox = Sandbox::new("[policy.api]\nlimit = \"5/hour\"\n");
    sandbox.write_settings(
        "[resp]\nlisten = \"127.0.0.1:0\"\npassword_file = \"secret\"\n[log]\nformat = \"json\"\n",
    );
    let file = sandbox.policies().with_file_name("secret");
    std::fs::write(&file, "first\n").unwrap();
    let mut node = sandbox.start();
    let line = node.log().wait_for("serving the Redis protocol").unwrap();
    let address: SocketAddr = field(&line, "address").parse().unwrap();
    let connect = || BufReader::new(TcpStream::connect(address).unwrap());
    let accepts = |password: &str| send(&mut connect(), &format!("AUTH {password}")) == "+OK";
    let log_after_sighup = |words: &str| {
        let before = node.log().len();
        node.signal("HUP");
        node.log().wait_for_after(before, words).unwrap()
    };
    let mut earlier = connect();
    assert_eq!(send(&mut earlier, "AUTH first"), "+OK");
    std::fs::write(&file, "second\n").unwrap();
    log_after_sighup("reloaded the [resp] password");
    assert!(!accepts("first") && accepts("second"));
    assert_eq!(send(&mut earlier, "PING"), "+PONG", "it stays logged in");

    std::fs::write(&file, "").unwrap();
    let line = log_after_sighup("cannot reload the [resp] password");
    assert!(line.contains("must be 1 to 512 bytes"), "{line}");
    assert!(!accepts("first") && accepts("second"));
    node.stop();
}
