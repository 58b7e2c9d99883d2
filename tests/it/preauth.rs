//! Callers without a token cost a node little, and do not affect callers with one.

use std::net::{Ipv4Addr, SocketAddr};

use futures_util::future::{join_all, select_all};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use crate::idle_connections::raise_open_file_limit;
use crate::resp::{RedisConnection, logged_address};
use crate::support::{HANG_TIMEOUT, MAX_IN_FLIGHT, Node, Production, Sandbox, http};

const TOKEN: &str = "alice-0123456789";
const AUTHORIZATION: &str = "Authorization: Bearer alice-0123456789";

/// The bound without TLS that `operations/capacity.md` states.
const MAX_MEGABYTES: u64 = 120;

/// More connections than a node keeps without a token.
const CROWD: usize = 1200;

// The ports, by the log lines that announce them.
const HTTP: &str = "serving HTTP";
const PROBES: &str = "serving probes";
const REDIS: &str = "serving the Redis protocol";

const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
const HEALTH_WATCH: &str = "/grpc.health.v1.Health/Watch";

// HTTP/2's frame types and flags.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

// Entries of HPACK's static table.
const GET: u8 = 0x82;
const POST: u8 = 0x83;
const ACCEPT_ENCODING: u8 = 0x90;
const AGE: u8 = 0x95;

/// An empty gRPC message.
const EMPTY_MESSAGE: [u8; 5] = [0; 5];

fn start(http_settings: &str) -> (Sandbox, Node) {
    raise_open_file_limit(2 * CROWD);
    let sandbox = Sandbox::new("policy.api.limit = '100000/min'\n[[envoy]]\ndomain = 'd'\n");
    std::fs::write(sandbox.policies().with_file_name("alice"), TOKEN).unwrap();
    sandbox.write_settings(&format!(
        "[resp]\nlisten = '127.0.0.1:0'\n[log]\nformat = 'json'\n\
         [http]\nlisten = '127.0.0.1:0'\nprobe_listen = '127.0.0.1:0'\n\
         tokens = [{{ file = 'alice', role = 'client' }}]\n{http_settings}\n"
    ));
    let node = sandbox.start();
    (sandbox, node)
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// A `HEADERS` frame. Each byte of `headers` refers to the static table.
fn head(flags: u8, stream: u32, method: u8, path: &str, headers: &[u8]) -> Vec<u8> {
    let start = [method, 0x86, 0x04, u8::try_from(path.len()).unwrap()];
    let block = [&start, path.as_bytes(), b"\x01\x01h", headers].concat();
    frame(HEADERS, flags, stream, &block)
}

/// An HTTP/2 connection with this many `streams`, which never opens its flow control window further.
fn http2(streams: u32, request: impl Fn(u32) -> Vec<u8>) -> Vec<u8> {
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(frame(SETTINGS, 0, 0, &[]));
    bytes.extend((0..streams).flat_map(|index| request(2 * index + 1)));
    bytes
}

fn health_call(stream: u32, path: &str, flags: u8, body: &[u8]) -> Vec<u8> {
    let head = head(END_HEADERS, stream, POST, path, &[ACCEPT_ENCODING]);
    [head, frame(DATA, flags, stream, body)].concat()
}

/// Each row has a name, the ports, the number of connections, and what each of them sends.
fn unfinished_requests() -> Vec<(&'static str, &'static [&'static str], usize, Vec<u8>)> {
    let long_head = |bytes| format!("GET /healthz HTTP/1.1\r\nA: {}", "a".repeat(bytes)).into();
    let body = format!("POST {HEALTH_CHECK} HTTP/1.1\r\nContent-Length: 9\r\n\r\n");
    let unread = b"GET / HTTP/1.1\r\n\r\n".repeat(300);

    let header_block = http2(1, |stream| head(0, stream, GET, "/healthz", &[AGE; 1800]));
    let behind_a_request = http2(2, |stream| match stream {
        1 => head(END_HEADERS | END_STREAM, stream, GET, "/healthz", &[]),
        _ => head(0, stream, GET, "/healthz", &[AGE; 1800]),
    });
    let many_headers = http2(256, |stream| {
        head(END_HEADERS, stream, POST, HEALTH_CHECK, &[AGE; 1800])
    });
    let most_of_a_message = [&[0, 0, 0, 16, 0][..], &[0; 4000]].concat();
    let messages = http2(15, |stream| {
        health_call(stream, HEALTH_CHECK, 0, &most_of_a_message)
    });
    let watches = http2(256, |stream| {
        health_call(stream, HEALTH_WATCH, END_STREAM, &EMPTY_MESSAGE)
    });
    let unread_streams = http2(256, |stream| {
        head(END_HEADERS | END_STREAM, stream, GET, "/", &[])
    });

    let long_command = [&b"*2\r\n$65000\r\n"[..], &vec![b'a'; 60_000]].concat();
    vec![
        ("silence", &[HTTP, PROBES, REDIS], CROWD, Vec::new()),
        (
            "a head within the allowance",
            &[HTTP],
            CROWD,
            long_head(30_000),
        ),
        ("a long head", &[HTTP, PROBES], CROWD, long_head(60_000)),
        ("no body", &[HTTP], CROWD, body.into()),
        ("unread responses", &[HTTP, PROBES], 20, unread),
        ("half a header block", &[HTTP, PROBES], CROWD, header_block),
        (
            "the same behind a request",
            &[HTTP],
            CROWD,
            behind_a_request,
        ),
        ("streams with many headers", &[HTTP], 12, many_headers),
        ("half-sent messages", &[HTTP], 600, messages),
        ("watches", &[HTTP], 200, watches),
        ("unread streams", &[HTTP, PROBES], 20, unread_streams),
        ("half a command", &[REDIS], CROWD, long_command),
        ("unread replies", &[REDIS], 20, b"a\r\n".repeat(20_000)),
    ]
}

/// Connects from the `host`th address of the loopback network, and sends `bytes`.
async fn hold_open(host: usize, port: SocketAddr, bytes: &[u8]) -> TcpStream {
    let local = Ipv4Addr::from_bits(Ipv4Addr::LOCALHOST.to_bits() + u32::try_from(host).unwrap());
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((local, 0).into()).unwrap();
    // Closing with a reset leaves no port in TIME-WAIT.
    socket.set_zero_linger().unwrap();
    let mut stream = socket.connect(port).await.unwrap();
    // The node may close the connection first.
    stream.write_all(bytes).await.ok();
    stream
}

/// Asserts that new connections from the first loopback address are served on every port. Every
/// flood comes from that address too.
fn assert_serves(node: &Node, case: &str) {
    let address = logged_address(node, HTTP);
    let check = http::get(address, "/v1/check/api?key=k", &[AUTHORIZATION]);
    assert_eq!(check.status, 200, "{case}: {check:?}");

    // It is longer than any gap that the unfinished messages could leave in a quota.
    let padding = " ".repeat(20_000);
    let call = r#"{"domain": "d", "descriptors": [{"entries": [{"key": "k", "value": "v"}]}]}"#;
    let envoy = http::send(address, "POST /json", &[AUTHORIZATION], &(padding + call));
    assert_eq!(envoy.status, 200, "{case}: {envoy:?}");

    for port in [HTTP, PROBES] {
        let probe = http::get(logged_address(node, port), "/healthz", &[]);
        assert_eq!(probe.status, 200, "{case}: {probe:?}");
    }

    let mut redis = RedisConnection::open(node);
    assert_eq!(redis.send(&format!("AUTH {TOKEN}")), "+OK", "{case}");
    assert_eq!(redis.send("RATELIMIT api k"), "*5", "{case}");
}

#[tokio::test]
#[ignore = "needs thousands of open files (tools/test --all)"]
async fn unfinished_requests_take_bounded_memory_and_keep_nobody_out() {
    let (_sandbox, node) = start("");
    assert_serves(&node, "at first");
    let idle_kib = node.peak_memory_kib();

    for (name, ports, connections, bytes) in unfinished_requests() {
        let ports: Vec<_> = ports
            .iter()
            .map(|port| logged_address(&node, port))
            .collect();
        for hosts in [1, connections] {
            let mut held = Vec::new();
            for index in 0..connections {
                held.push(hold_open(index % hosts, ports[index % ports.len()], &bytes).await);
            }

            let case = format!("{name}, from {hosts} hosts");
            assert_serves(&node, &case);
            let megabytes = (node.peak_memory_kib() - idle_kib) * 1024 / 1_000_000;
            println!("{case}: {megabytes} MB so far");
            assert!(megabytes <= MAX_MEGABYTES, "{case}: {megabytes} MB");
        }
    }
    let warning = node.log().wait_for("callers without a token have used up");
    assert!(warning.unwrap().contains("127.0."));
}

#[tokio::test]
#[ignore = "needs thousands of open files (tools/test --all)"]
async fn a_thousand_clients_that_reconnect_at_once_all_get_in() {
    let (_sandbox, node) = start("");
    let address = logged_address(&node, HTTP);
    let mut strangers = Vec::new();
    for host in 0..CROWD {
        strangers.push(hold_open(host, address, b"").await);
    }

    let mut clients = join_all((0..1000).map(|_| http::Connection::open(address))).await;
    for clients in clients.chunks_mut(MAX_IN_FLIGHT) {
        let checks = clients
            .iter_mut()
            .map(|client| client.send("GET /v1/check/api?key=k", &[AUTHORIZATION], ""));
        for reply in join_all(checks).await {
            assert_eq!(reply.unwrap().status, 200);
        }
    }

    let oldest = timeout(HANG_TIMEOUT, strangers[0].read_u8()).await;
    assert!(oldest.expect("the oldest connection is closed").is_err());
}

#[tokio::test]
#[ignore = "needs thousands of open files (tools/test --all)"]
async fn a_health_checker_without_a_token_keeps_its_connection() {
    let (_sandbox, node) = start("");
    let mut checker = http::Connection::open(logged_address(&node, PROBES)).await;
    let padding = format!("A: {}", "a".repeat(1000));
    for _ in 0..100 {
        let reply = checker.send("GET /healthz", &[&padding], "").await.unwrap();
        assert_eq!(reply.header("connection"), None);
    }
}

/// Reads HTTP/2 frames until `count` responses have ended.
async fn read_responses(stream: &mut TcpStream, count: u32) {
    let mut ended = 0;
    while ended < count {
        let mut header = [0; 9];
        stream.read_exact(&mut header).await.unwrap();
        let [_, high, low, kind, flags, ..] = header;
        let mut payload = vec![0; u16::from_be_bytes([high, low]).into()];
        stream.read_exact(&mut payload).await.unwrap();

        assert!(![RST_STREAM, GOAWAY].contains(&kind), "frame type {kind}");
        ended += u32::from(kind == DATA && flags == END_STREAM);
    }
}

/// This is how browsers load the console. Together, they need more than their host's share.
#[tokio::test]
#[ignore = "needs thousands of open files (tools/test --all)"]
async fn bursts_of_requests_cost_nothing_once_they_are_answered() {
    const FILES: u32 = 30;
    let (_sandbox, node) = start("");
    let burst = http2(FILES, |stream| {
        head(END_HEADERS | END_STREAM, stream, GET, "/healthz", &[])
    });
    let mut browsers = Vec::new();
    for _ in 0..50 {
        let mut browser = hold_open(0, logged_address(&node, HTTP), &burst).await;
        read_responses(&mut browser, FILES).await;
        browsers.push(browser);
    }
}

#[tokio::test]
#[ignore = "needs thousands of open files (tools/test --all)"]
async fn a_browser_is_not_asked_to_reconnect_among_the_files_of_the_console() {
    let (_sandbox, node) = start("");
    let preface = http2(0, |_| Vec::new());
    let mut browser = hold_open(0, logged_address(&node, HTTP), &preface).await;
    for index in 0..15 {
        let flags = END_HEADERS | END_STREAM;
        let request = head(
            flags,
            2 * index + 1,
            GET,
            "/console/layers.js",
            &[AGE; 1700],
        );
        browser.write_all(&request).await.unwrap();
        read_responses(&mut browser, 1).await;
    }
}

#[tokio::test]
#[ignore = "needs thousands of open files (tools/test --all)"]
async fn the_bounds_hold_where_certificates_take_the_place_of_tokens() {
    // A quarter of `max_connections` is 10.
    const TOO_MANY: usize = 16;
    let production = Production::new(&[]);
    let settings = production.settings();
    let (without_tokens, _) = settings.split_once("[[http.tokens]]").unwrap();
    let sandbox = Sandbox::new("[policy.api]\nlimit = '1/s'\n");
    sandbox.write_settings(&format!(
        "{without_tokens}tls_client_ca = '{}'\n[server]\nmax_connections = 40\n\
         [resp]\nlisten = '127.0.0.1:0'\ntls = true\n[log]\nformat = 'json'\n",
        production.ca_file().display()
    ));
    let node = sandbox.start();

    // Neither port alone has too many handshakes.
    let ports = [HTTP, REDIS].map(|port| logged_address(&node, port));
    let mut held = Vec::new();
    for index in 0..TOO_MANY {
        held.push(hold_open(0, ports[index % 2], b"").await);
    }
    let warning = node.log().wait_for("callers without a token have used up");
    warning.expect("a handshake is displaced");
    held.clear();

    // A complete request must not lift the bounds, although it needs no token.
    let probes = logged_address(&node, PROBES);
    for _ in 0..TOO_MANY {
        held.push(hold_open(0, probes, b"GET /healthz HTTP/1.1\r\n\r\n").await);
    }
    let ends = held
        .iter_mut()
        .map(|stream| Box::pin(async move { stream.read_to_end(&mut Vec::new()).await.ok() }));
    let first_end = timeout(HANG_TIMEOUT, select_all(ends)).await;
    assert!(first_end.is_ok(), "no probe connection is displaced");
}

#[tokio::test]
#[ignore = "needs thousands of open files (tools/test --all)"]
async fn a_watch_does_not_outlive_the_age_of_its_connection() {
    let (_sandbox, node) = start("max_connection_age = '1s'");
    let watch = http2(1, |stream| {
        health_call(stream, HEALTH_WATCH, END_STREAM, &EMPTY_MESSAGE)
    });
    let mut stream = hold_open(0, logged_address(&node, HTTP), &watch).await;

    let trailers = [HEADERS, END_HEADERS | END_STREAM, 0, 0, 0, 1];
    let mut received = Vec::new();
    while !received
        .windows(trailers.len())
        .any(|bytes| bytes == trailers)
    {
        assert_ne!(stream.read_buf(&mut received).await.unwrap(), 0);
    }
}
