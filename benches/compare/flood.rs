//! The load generator of `tools/bench overload` for HTTP/1, gRPC, RESP and nginx, and that of
//! `tools/bench replicas` for gRPC. It is compiled with plain `rustc`, and runs only on Linux.
//!
//! Like a proxy, it opens another connection whenever all are full, so its schedule does not wait
//! for responses. Arguments are `name=value`; see [`Options`]. `overload.py` describes the output.

use std::collections::{BTreeMap, HashMap};
use std::ffi::c_int;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream};
use std::os::fd::FromRawFd;
use std::str::FromStr;
use std::time::{Duration, Instant};
use std::{env, str};

/// A later response is a timeout, as in the recipes for nginx and Caddy.
const HTTP_TIMEOUT: Duration = Duration::from_secs(2);

/// As in `config/envoy.yaml`.
const GRPC_TIMEOUT: Duration = Duration::from_secs(1);

/// The policy that stands for the descriptors of `config/envoy.yaml`: an address and an API key.
const RECIPE: &str = "envoy-recipe";

const AF_INET: u16 = 2;
const NONBLOCKING_STREAM: c_int = 1 | 0o4000;
const EPOLL_CTL_ADD: c_int = 1;
/// `EPOLLIN | EPOLLOUT | EPOLLET`
const ANY_EDGE: u32 = 1 | 4 | 1 << 31;

// HTTP/2's types of frame, and two flags (RFC 9113).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM_OR_ACK: u8 = 1;
const END_HEADERS: u8 = 4;

#[derive(Clone, Copy)]
#[cfg_attr(target_arch = "x86_64", repr(C, packed))]
#[cfg_attr(not(target_arch = "x86_64"), repr(C))]
struct EpollEvent {
    events: u32,
    index: u64,
}

#[repr(C)]
struct SockaddrIn {
    family: u16,
    port: [u8; 2],
    address: [u8; 4],
    padding: [u8; 8],
}

unsafe extern "C" {
    safe fn socket(domain: c_int, kind: c_int, protocol: c_int) -> c_int;
    safe fn epoll_create1(flags: c_int) -> c_int;
    fn connect(fd: c_int, address: *const SockaddrIn, length: u32) -> c_int;
    fn epoll_ctl(epoll: c_int, operation: c_int, fd: c_int, event: *const EpollEvent) -> c_int;
    fn epoll_wait(epoll: c_int, events: *mut EpollEvent, max: c_int, timeout_ms: c_int) -> c_int;
}

#[derive(Clone, Copy, PartialEq)]
enum Protocol {
    Http,
    Grpc,
    Resp,
    /// The requests of end users to a proxy.
    Proxy,
}

impl Protocol {
    fn checks_per_connection(self) -> usize {
        match self {
            Self::Http | Self::Proxy => 1,
            Self::Grpc | Self::Resp => 256,
        }
    }

    fn connections_per_node(self) -> usize {
        match self {
            Self::Http | Self::Proxy => 5000,
            Self::Grpc | Self::Resp => 85,
        }
    }

    fn timeout(self) -> Duration {
        match self {
            Self::Http | Self::Resp | Self::Proxy => HTTP_TIMEOUT,
            Self::Grpc => GRPC_TIMEOUT,
        }
    }
}

struct Options {
    protocol: Protocol,
    /// Separated by commas. Checks go to these addresses in turn.
    addresses: Vec<SocketAddrV4>,
    /// Over gRPC, this is the name of the descriptor's entry, or [`RECIPE`].
    policy: String,
    keys: usize,
    /// Whether the key of rank n gets 1/n of the first key's checks (Zipf's law).
    is_skewed: bool,
    /// Checks per second, or 0 to keep `in_flight` checks in flight instead.
    rate: f64,
    in_flight: usize,
    duration: Duration,
}

impl Options {
    fn parse() -> Self {
        fn get<T: FromStr>(values: &HashMap<String, String>, name: &str) -> T {
            let value = values.get(name).and_then(|value| value.parse().ok());
            value.unwrap_or_else(|| panic!("argument {name}= is missing or invalid"))
        }
        let split = |arg: String| arg.split_once('=').map(|(k, v)| (k.into(), v.into()));
        let values = &env::args().filter_map(split).collect();
        Self {
            protocol: match get::<String>(values, "protocol").as_str() {
                "http" => Protocol::Http,
                "grpc" => Protocol::Grpc,
                "resp" => Protocol::Resp,
                "nginx" => Protocol::Proxy,
                other => panic!("no protocol is named {other}"),
            },
            addresses: get::<String>(values, "addresses")
                .split(',')
                .map(|address| address.parse().expect("argument addresses= is invalid"))
                .collect(),
            policy: get(values, "policy"),
            keys: get(values, "keys"),
            is_skewed: values.contains_key("skewed"),
            rate: get(values, "rate"),
            in_flight: get(values, "in_flight"),
            duration: Duration::from_secs_f64(get(values, "seconds")),
        }
    }
}

fn write_frame(output: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    output.extend(&(payload.len() as u32).to_be_bytes()[1..]);
    output.extend([kind, flags]);
    output.extend(stream.to_be_bytes());
    output.extend(payload);
}

/// A field of a Protocol Buffers message, with fewer than 128 bytes.
fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    [&[number << 3 | 2, bytes.len() as u8], bytes].concat()
}

/// A `RateLimitRequest` for the key with this number.
fn grpc_message(policy: &str, key: usize) -> Vec<u8> {
    let descriptor = |name: &str, value: String| {
        let entry = [field(1, name.as_bytes()), field(2, value.as_bytes())].concat();
        field(2, &field(1, &entry))
    };
    let mut message = field(1, b"edge");
    if policy == RECIPE {
        let address = Ipv4Addr::from(10 << 24 | key as u32);
        message.extend(descriptor("remote_address", address.to_string()));
        message.extend(descriptor("api_key", format!("key-{key}")));
    } else {
        message.extend(descriptor(policy, format!("key-{key}")));
    }
    message
}

/// The first call of a connection adds its headers to HPACK's table, and later ones refer to them.
fn grpc_headers(is_first: bool) -> Vec<u8> {
    let path = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
    let headers = [
        (":path", path),
        (":authority", "limiter"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
        ("grpc-timeout", "1000m"),
    ];
    // `:method: POST` and `:scheme: http` are in the static table, which has 61 entries.
    let mut block = vec![0x83, 0x86];
    for (index, (name, value)) in (62..67).rev().zip(headers) {
        if is_first {
            block.push(0x40);
            for text in [name, value] {
                block.push(text.len() as u8);
                block.extend(text.as_bytes());
            }
        } else {
            block.push(0x80 | index);
        }
    }
    block
}

/// Removes the bytes up to `end` from `input`, and returns them as text without it.
fn take_until<'a>(input: &mut &'a [u8], end: &[u8]) -> Option<&'a str> {
    let length = input.windows(end.len()).position(|bytes| bytes == end)?;
    let text = str::from_utf8(&input[..length]).ok()?;
    *input = &input[length + end.len()..];
    Some(text)
}

/// Removes one response from `input`, and returns its outcome. `None` if it is incomplete.
fn take_http_response(input: &mut &[u8]) -> Option<String> {
    let head = take_until(input, b"\r\n\r\n")?;
    let (_, length) = head.split_once("content-length: ")?;
    let length: usize = length.lines().next()?.parse().ok()?;
    let body = str::from_utf8(input.split_off(..length)?).ok()?;

    let outcome = if let Some((_, code)) = body.split_once(r#""code":""#) {
        code.split('"').next()?
    } else if body.contains(r#""source":"degraded""#) {
        "degraded"
    } else if body.is_empty() {
        "too-many-connections"
    } else {
        "allowed"
    };
    Some(outcome.to_owned())
}

/// Like [`take_http_response`].
fn take_proxy_response(input: &mut &[u8]) -> Option<String> {
    let head = take_until(input, b"\r\n\r\n")?;
    let (_, length) = head.split_once("Content-Length: ")?;
    input.split_off(..length.lines().next()?.parse().ok()?)?;

    let outcome = match head.split(' ').nth(1)? {
        "200" => "allowed",
        "429" => "denied",
        _ => "refused",
    };
    Some(outcome.to_owned())
}

/// Like [`take_http_response`].
fn take_resp_reply(input: &mut &[u8]) -> Option<String> {
    if let Some(error) = take_until(input, b"\r\n")?.strip_prefix('-') {
        return Some(error.split(' ').next()?.to_lowercase());
    }
    let is_allowed = take_until(input, b"\r\n")? == ":0";
    for _ in 0..4 {
        take_until(input, b"\r\n")?;
    }
    Some(if is_allowed { "allowed" } else { "denied" }.to_owned())
}

/// The outcome of the `RateLimitResponse` in a DATA frame.
fn grpc_outcome(payload: &[u8]) -> &'static str {
    let is_ok = payload.get(5..7) == Some(&[8, 1]);
    let is_marked = payload.windows(8).any(|bytes| bytes == b"degraded");
    match (is_ok, is_marked) {
        (true, false) => "allowed",
        (true, true) => "degraded",
        (false, false) => "denied",
        (false, true) => "marked-over-limit",
    }
}

struct Connection {
    protocol: Protocol,
    /// Its index in the options' addresses.
    node: usize,
    /// `None` once it is closed.
    socket: Option<TcpStream>,
    is_lost: bool,
    input: Vec<u8>,
    output: Vec<u8>,
    /// When each unanswered check was queued, by its HTTP/2 stream. Other protocols use only the order.
    in_flight: BTreeMap<u32, Instant>,
    next_stream: u32,
}

impl Connection {
    /// Does not wait for the handshake, which takes seconds if the node's backlog is full.
    fn open(options: &Options, node: usize, epoll: c_int, index: usize) -> io::Result<Self> {
        let fd = socket(AF_INET.into(), NONBLOCKING_STREAM, 0);
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        let address = SockaddrIn {
            family: AF_INET,
            port: options.addresses[node].port().to_be_bytes(),
            address: options.addresses[node].ip().octets(),
            padding: [0; 8],
        };
        let event = EpollEvent {
            events: ANY_EDGE,
            index: index as u64,
        };
        // SAFETY: `fd` is a new socket, and the pointers are valid. Errors show on the first write.
        let socket = unsafe {
            connect(fd, &address, size_of::<SockaddrIn>() as u32);
            epoll_ctl(epoll, EPOLL_CTL_ADD, fd, &event);
            TcpStream::from_raw_fd(fd)
        };
        socket.set_nodelay(true)?;

        let mut output = Vec::new();
        if options.protocol == Protocol::Grpc {
            output.extend(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
            write_frame(&mut output, SETTINGS, 0, 0, &[]);
            write_frame(&mut output, WINDOW_UPDATE, 0, 0, &[0x7f, 0, 0, 0]);
        }
        Ok(Self {
            protocol: options.protocol,
            node,
            socket: Some(socket),
            is_lost: false,
            input: Vec::new(),
            output,
            in_flight: BTreeMap::new(),
            next_stream: 1,
        })
    }

    fn is_full(&self) -> bool {
        self.in_flight.len() >= self.protocol.checks_per_connection()
    }

    fn queue(&mut self, policy: &str, key: usize, now: Instant) -> io::Result<()> {
        let stream = self.next_stream;
        self.next_stream += 2;
        self.in_flight.insert(stream, now);

        let output = &mut self.output;
        match self.protocol {
            Protocol::Http => {
                write!(output, "GET /v1/check/{policy}?key=key-{key} HTTP/1.1\r\n")?;
                write!(output, "Host: limiter\r\n\r\n")
            }
            Protocol::Proxy => {
                write!(output, "GET / HTTP/1.1\r\nHost: {policy}\r\n")?;
                write!(output, "X-Api-Key: key-{key}\r\n\r\n")
            }
            Protocol::Resp => write!(output, "RATELIMIT {policy} key-{key}\r\n"),
            Protocol::Grpc => {
                let message = grpc_message(policy, key);
                let body = [&[0, 0, 0, 0, message.len() as u8], &message[..]].concat();
                let headers = grpc_headers(stream == 1);
                write_frame(output, HEADERS, END_HEADERS, stream, &headers);
                write_frame(output, DATA, END_STREAM_OR_ACK, stream, &body);
                Ok(())
            }
        }
    }

    fn flush(&mut self) {
        if let Some(socket) = &mut self.socket
            && !self.output.is_empty()
        {
            match socket.write(&self.output) {
                Ok(length) => drop(self.output.drain(..length)),
                Err(error) => self.is_lost |= error.kind() != ErrorKind::WouldBlock,
            }
        }
    }

    fn receive(&mut self, buffer: &mut [u8], stats: &mut Stats) {
        while let Some(socket) = &mut self.socket {
            let length = match socket.read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                result => result.unwrap_or(0),
            };
            self.is_lost |= length == 0;
            self.input.extend(&buffer[..length]);
            if length < buffer.len() {
                break;
            }
        }

        let input = std::mem::take(&mut self.input);
        let mut rest = &input[..];
        while let Some(shorter) = self.take_response(rest, stats) {
            rest = shorter;
        }
        self.input = rest.to_vec();

        while self.is_lost && self.in_flight.pop_first().is_some() {
            stats.count("connection-lost", 1);
        }
    }

    /// Records one response or frame, and returns the rest of the input. `None` if it is incomplete.
    fn take_response<'a>(&mut self, mut input: &'a [u8], stats: &mut Stats) -> Option<&'a [u8]> {
        let outcome = match self.protocol {
            Protocol::Http => take_http_response(&mut input)?,
            Protocol::Resp => take_resp_reply(&mut input)?,
            Protocol::Proxy => {
                let outcome = take_proxy_response(&mut input)?;
                // nginx closes the connection after a refusal.
                self.is_lost |= outcome == "refused";
                outcome
            }
            Protocol::Grpc => return self.take_frame(input, stats),
        };
        let (_, queued) = self.in_flight.pop_first()?;
        stats.record(&outcome, queued, self.protocol);
        Some(input)
    }

    fn take_frame<'a>(&mut self, mut input: &'a [u8], stats: &mut Stats) -> Option<&'a [u8]> {
        let head = input.split_off(..9)?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
        let payload = input.split_off(..length as usize)?;

        let outcome = match (head[3], head[4] & END_STREAM_OR_ACK) {
            (DATA, _) => grpc_outcome(payload),
            (HEADERS, END_STREAM_OR_ACK) | (RST_STREAM, _) => "grpc-error",
            (SETTINGS, 0) => {
                write_frame(&mut self.output, SETTINGS, END_STREAM_OR_ACK, 0, &[]);
                return Some(input);
            }
            _ => return Some(input),
        };
        // The trailers that follow a message find no entry.
        if let Some(queued) = self.in_flight.remove(&stream) {
            stats.record(outcome, queued, self.protocol);
        }
        Some(input)
    }
}

#[derive(Default)]
struct Stats {
    outcomes: BTreeMap<String, usize>,
    ended: usize,
    /// Of the checks that were decided in time.
    latencies: Vec<Duration>,
}

impl Stats {
    fn count(&mut self, outcome: &str, checks: usize) {
        *self.outcomes.entry(outcome.to_owned()).or_default() += checks;
        self.ended += checks;
    }

    fn record(&mut self, outcome: &str, queued: Instant, protocol: Protocol) {
        let latency = queued.elapsed();
        if latency > protocol.timeout() {
            return self.count("timeout", 1);
        }
        if matches!(outcome, "allowed" | "denied") {
            self.latencies.push(latency);
        }
        self.count(outcome, 1);
    }

    fn print(mut self, duration: Duration) {
        self.latencies.sort_unstable();
        let [p50, p99] = [50, 99].map(|percent| {
            let latency = self.latencies.get(self.latencies.len() * percent / 100);
            latency.map_or(0, Duration::as_micros)
        });
        println!(
            r#"{{"seconds":{},"outcomes":{:?},"latency_us":{{"p50":{p50},"p99":{p99}}}}}"#,
            duration.as_secs_f64(),
            self.outcomes
        );
    }
}

struct Generator {
    options: Options,
    epoll: c_int,
    connections: Vec<Connection>,
    /// For each node, the connections that are not full. The last one is used first.
    pools: Vec<Vec<usize>>,
    /// For each node, how many connections are open.
    opened: Vec<usize>,
    started: usize,
    stats: Stats,
}

impl Generator {
    fn in_flight(&self) -> usize {
        self.started - self.stats.ended
    }

    fn send(&mut self, checks: usize) -> io::Result<()> {
        let now = Instant::now();
        let mut used = Vec::new();
        for _ in 0..checks {
            self.started += 1;
            let node = self.started % self.pools.len();
            let Some(index) = self.connection_to(node)? else {
                self.stats.count("not-sent", 1);
                continue;
            };
            // A prime scatters the keys.
            let mut key = self.started * 7919 % self.options.keys;
            if self.options.is_skewed {
                let keys = self.options.keys as f64;
                key = keys.powf(key as f64 / keys) as usize;
            }
            let connection = &mut self.connections[index];
            connection.queue(&self.options.policy, key, now)?;
            if !connection.is_full() {
                self.pools[node].push(index);
            }
            used.push(index);
        }
        for index in used {
            self.connections[index].flush();
        }
        Ok(())
    }

    /// Takes a connection out of the node's pool, or opens one. `None` if it has too many.
    fn connection_to(&mut self, node: usize) -> io::Result<Option<usize>> {
        while let Some(index) = self.pools[node].pop() {
            if !self.connections[index].is_lost {
                return Ok(Some(index));
            }
        }
        if self.opened[node] >= self.options.protocol.connections_per_node() {
            return Ok(None);
        }

        self.opened[node] += 1;
        let index = self.connections.len();
        let connection = Connection::open(&self.options, node, self.epoll, index)?;
        self.connections.push(connection);
        Ok(Some(index))
    }

    /// Waits for up to a millisecond.
    fn receive(&mut self, buffer: &mut [u8]) {
        const MAX_EVENTS: usize = 256;
        let mut events = [EpollEvent {
            events: 0,
            index: 0,
        }; MAX_EVENTS];
        // SAFETY: the pointer and the length describe `events`.
        let count = unsafe { epoll_wait(self.epoll, events.as_mut_ptr(), MAX_EVENTS as c_int, 1) };

        for event in &events[..count.max(0) as usize] {
            let index = event.index as usize;
            let connection = &mut self.connections[index];
            let was_full = connection.is_full();
            connection.receive(buffer, &mut self.stats);
            connection.flush();
            if connection.is_lost && connection.socket.take().is_some() {
                self.opened[connection.node] -= 1;
            } else if was_full && !connection.is_full() {
                self.pools[connection.node].push(index);
            }
        }
    }

    fn run(mut self) -> io::Result<()> {
        let duration = self.options.duration;
        let mut buffer = vec![0; 1 << 16];
        let start = Instant::now();
        while start.elapsed() < duration {
            let due = if self.options.rate > 0.0 {
                (start.elapsed().as_secs_f64() * self.options.rate) as usize - self.started
            } else {
                self.options.in_flight - self.in_flight()
            };
            self.send(due)?;
            self.receive(&mut buffer);
        }

        let give_up_after = duration + self.options.protocol.timeout();
        while self.in_flight() > 0 && start.elapsed() < give_up_after {
            self.receive(&mut buffer);
        }
        self.stats.count("timeout", self.in_flight());
        self.stats.print(duration);
        Ok(())
    }
}

fn main() -> io::Result<()> {
    let options = Options::parse();
    let generator = Generator {
        epoll: epoll_create1(0),
        connections: Vec::new(),
        pools: vec![Vec::new(); options.addresses.len()],
        opened: vec![0; options.addresses.len()],
        started: 0,
        stats: Stats::default(),
        options,
    };
    generator.run()
}
