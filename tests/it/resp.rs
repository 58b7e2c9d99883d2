//! The Redis protocol of a real node.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};

use crate::support::{Home, field};

/// The first line that is answered to a command.
fn ask(line: &mut BufReader<TcpStream>, command: &str) -> String {
    let said = format!("{command}\r\n");
    line.get_mut().write_all(said.as_bytes()).unwrap();
    let mut told = String::new();
    line.read_line(&mut told).unwrap();
    told.trim_end().to_owned()
}

#[test]
fn a_hangup_reads_the_password_again_and_a_bad_file_keeps_the_old_one() {
    let home = Home::new("[policy.api]\nlimit = \"5/hour\"\n");
    home.set(
        "[resp]\nlisten = \"127.0.0.1:0\"\npassword_file = \"secret\"\n[log]\nformat = \"json\"\n",
    );
    let file = home.policies().with_file_name("secret");
    std::fs::write(&file, "first\n").unwrap();
    let mut node = home.start();
    let line = node.log().line("serving the Redis protocol").unwrap();
    let address: SocketAddr = field(&line, "address").parse().unwrap();
    let connect = || BufReader::new(TcpStream::connect(address).unwrap());
    let is_let_in = |password: &str| ask(&mut connect(), &format!("AUTH {password}")) == "+OK";
    let said_after_hangup = |words: &str| {
        let before = node.log().len();
        node.signal("HUP");
        node.log().line_after(before, words).unwrap()
    };
    let mut earlier = connect();
    assert_eq!(ask(&mut earlier, "AUTH first"), "+OK");
    std::fs::write(&file, "second\n").unwrap();
    said_after_hangup("reloaded the [resp] password");
    assert!(!is_let_in("first") && is_let_in("second"));
    assert_eq!(ask(&mut earlier, "PING"), "+PONG", "it stays logged in");

    std::fs::write(&file, "").unwrap();
    let line = said_after_hangup("cannot reload the [resp] password");
    assert!(line.contains("must have 1 to 512 bytes"), "{line}");
    assert!(!is_let_in("first") && is_let_in("second"));
    node.stop();
}
