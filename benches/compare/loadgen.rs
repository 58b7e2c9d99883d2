//! The load generator of `tools/bench` for RESP and HTTP. It is compiled with plain `rustc`.
//!
//! Unlike `redis-benchmark`, it counts grants and has an open loop. It prints the same JSON as
//! `ratelimitctl debug load`, plus the mean latency. Arguments are `name=value`; see [`Options`].
//! Linux only.

use std::collections::{HashMap, VecDeque};
use std::ffi::{c_int, c_short, c_ulong};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::str::FromStr;
use std::time::{Duration, Instant};
use std::{env, str, thread};

/// Stands for the key's number in a request, and has the same length. If a check has several keys,
/// they all get the same number.
const KEY_PLACEHOLDER: &str = "######";

/// How long to wait for outstanding responses after the run.
const DRAIN_TIME: Duration = Duration::from_secs(1);

/// The most checks that both we and Gubernator accept in one request.
const MAX_HTTP_BATCH: usize = 1000;

/// `WAIT 1 0`: blocks until one replica has all of the connection's earlier writes.
const WAIT_COMMAND: &[u8] = b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n";

const POLLIN: c_short = 1;
const IPPROTO_TCP: c_int = 6;
const TCP_QUICKACK: c_int = 12;

#[repr(C)]
struct PollFd {
    fd: c_int,
    events: c_short,
    revents: c_short,
}

unsafe extern "C" {
    fn poll(fds: *mut PollFd, count: c_ulong, timeout_ms: c_int) -> c_int;
    fn setsockopt(fd: c_int, level: c_int, name: c_int, value: *const c_int, size: u32) -> c_int;
}

enum Protocol {
    Resp,
    /// RESP, with a `WAIT` after each pipeline. Its checks are answered once the `WAIT` is.
    RespWait,
    /// Our HTTP API, as the SDKs use it: `/v1/check` for a lone check, and otherwise `/v1/batch`.
    Http,
    /// Gubernator's JSON batches.
    Gubernator,
}

impl FromStr for Protocol {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, ()> {
        match name {
            "resp" => Ok(Self::Resp),
            "resp-wait" => Ok(Self::RespWait),
            "http" => Ok(Self::Http),
            "gubernator" => Ok(Self::Gubernator),
            _ => Err(()),
        }
    }
}

struct Options {
    /// Separated by commas. Connections go to these addresses in turn.
    addresses: Vec<SocketAddr>,
    /// One check: a RESP command, or an element of a JSON batch.
    request: String,
    protocol: Protocol,
    /// A RESP reply is an array of integers. It is a grant if this element has `grant_value`.
    grant_index: usize,
    grant_value: String,
    keys: u64,
    /// Whether the key of rank n gets 1/n of the first key's checks (Zipf's law).
    is_skewed: bool,
    threads: usize,
    connections: usize,
    /// Checks in flight per connection, in a closed loop.
    depth: usize,
    /// Checks per second over all connections, or 0 for a closed loop.
    rate: f64,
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
            addresses: get::<String>(values, "addresses")
                .split(',')
                .map(|address| address.parse().expect("argument addresses= is invalid"))
                .collect(),
            request: get(values, "request"),
            protocol: get(values, "protocol"),
            grant_index: get(values, "grant_index"),
            grant_value: get(values, "grant_value"),
            keys: get(values, "keys"),
            is_skewed: values.contains_key("skewed"),
            threads: get(values, "threads"),
            connections: get(values, "connections"),
            depth: get(values, "depth"),
            rate: get(values, "rate"),
            duration: Duration::from_secs_f64(get(values, "seconds")),
        }
    }
}

/// Writes requests for random keys.
struct Requests<'a> {
    options: &'a Options,
    key_offsets: Vec<usize>,
    random: u64,
}

impl Requests<'_> {
    fn write(&mut self, count: usize, output: &mut Vec<u8>) {
        match self.options.protocol {
            Protocol::Resp => self.write_pipeline(count, output),
            Protocol::RespWait => {
                self.write_pipeline(count, output);
                output.extend_from_slice(WAIT_COMMAND);
            }
            Protocol::Http if count == 1 => {
                let mut body = Vec::new();
                self.write_check(&mut body);
                write_post("/v1/check", &body, output);
            }
            Protocol::Http => self.write_http_batches("/v1/batch", count, output),
            Protocol::Gubernator => self.write_http_batches("/v1/GetRateLimits", count, output),
        }
    }

    fn write_pipeline(&mut self, count: usize, output: &mut Vec<u8>) {
        for _ in 0..count {
            self.write_check(output);
        }
    }

    fn write_http_batches(&mut self, path: &str, count: usize, output: &mut Vec<u8>) {
        for first in (0..count).step_by(MAX_HTTP_BATCH) {
            let mut body = br#"{"requests":["#.to_vec();
            for _ in first..count.min(first + MAX_HTTP_BATCH) {
                self.write_check(&mut body);
                body.push(b',');
            }
            body.pop();
            body.extend(b"]}");
            write_post(path, &body, output);
        }
    }

    fn write_check(&mut self, output: &mut Vec<u8>) {
        // Marsaglia's xorshift64.
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;

        let mut key = self.random % self.options.keys;
        if self.options.is_skewed {
            let keys = self.options.keys as f64;
            key = keys.powf(key as f64 / keys) as u64;
        }
        let mut digits = [0_u8; KEY_PLACEHOLDER.len()];
        for digit in digits.iter_mut().rev() {
            *digit = b'0' + (key % 10) as u8;
            key /= 10;
        }

        let start = output.len();
        output.extend_from_slice(self.options.request.as_bytes());
        for &offset in &self.key_offsets {
            output[start + offset..][..digits.len()].copy_from_slice(&digits);
        }
    }
}

fn write_post(path: &str, body: &[u8], output: &mut Vec<u8>) {
    let headers = "Host: localhost\r\nContent-Type: application/json";
    let length = body.len();
    let head = format!("POST {path} HTTP/1.1\r\n{headers}\r\nContent-Length: {length}\r\n\r\n");
    output.extend_from_slice(head.as_bytes());
    output.extend_from_slice(body);
}

#[derive(Clone, Copy)]
enum Outcome {
    Allowed,
    Denied,
    Failed,
}

/// Removes one line from `input`, and returns it without its CRLF.
fn take_line<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let end = input.iter().position(|&byte| byte == b'\n')?;
    let line = &input[..end.saturating_sub(1)];
    *input = &input[end + 1..];
    Some(line)
}

/// Parses one reply and returns the rest of the input, or `None` if the reply is incomplete.
fn parse_resp<'a>(
    mut input: &'a [u8],
    options: &Options,
    outcomes: &mut Vec<Outcome>,
) -> Option<&'a [u8]> {
    let mut outcome = Outcome::Failed;
    if let [b'*', length] = take_line(&mut input)? {
        for index in 0..usize::from(length - b'0') {
            let value = &take_line(&mut input)?[1..];
            if index == options.grant_index {
                let is_grant = value == options.grant_value.as_bytes();
                outcome = if is_grant {
                    Outcome::Allowed
                } else {
                    Outcome::Denied
                };
            }
        }
    }
    outcomes.push(outcome);
    Some(input)
}

/// Like [`parse_resp`], for the replies to a pipeline and to the `WAIT` that ends it.
fn parse_resp_wait<'a>(
    mut input: &'a [u8],
    options: &Options,
    outcomes: &mut Vec<Outcome>,
) -> Option<&'a [u8]> {
    let mut pipeline = Vec::with_capacity(options.depth);
    // Only `WAIT` replies with a bare integer.
    while !input.starts_with(b":") {
        input = parse_resp(input, options, &mut pipeline)?;
    }
    take_line(&mut input)?;
    outcomes.extend(pipeline);
    Some(input)
}

/// Removes one HTTP response from `input`, and returns its body.
fn take_http_body(input: &mut &[u8]) -> Option<Vec<u8>> {
    let mut content_length = None;
    loop {
        let line = str::from_utf8(take_line(input)?).ok()?.to_lowercase();
        if line.is_empty() {
            break;
        } else if let Some(length) = line.strip_prefix("content-length: ") {
            content_length = length.parse().ok();
        }
    }

    let mut body = Vec::new();
    if let Some(length) = content_length {
        body.extend(input.split_off(..length)?);
    } else {
        // The body is chunked.
        loop {
            let length = str::from_utf8(take_line(input)?).ok()?;
            let length = usize::from_str_radix(length, 16).ok()?;
            body.extend(input.split_off(..length)?);
            take_line(input)?;
            if length == 0 {
                break;
            }
        }
    }
    Some(body)
}

/// Like [`parse_resp`], for our response to a check or a batch.
fn parse_http<'a>(mut input: &'a [u8], outcomes: &mut Vec<Outcome>) -> Option<&'a [u8]> {
    let body = take_http_body(&mut input)?;
    // A result is known by its first field. The objects around and inside it start with others.
    for object in str::from_utf8(&body).ok()?.split('{') {
        // A lone denial comes as a problem, and a denial in a batch as a result like any other.
        let is_lone_denial = object.contains(r#""code":"denied""#);
        if object.starts_with(r#""allowed":true"#) {
            outcomes.push(Outcome::Allowed);
        } else if object.starts_with(r#""allowed":false"#) || is_lone_denial {
            outcomes.push(Outcome::Denied);
        } else if object.starts_with(r#""type":"#) && object.contains(r#""code":"#) {
            // A denial's cause has a type too, but no code.
            outcomes.push(Outcome::Failed);
        }
    }
    Some(input)
}

/// Like [`parse_resp`], for Gubernator's response to a batch.
fn parse_gubernator<'a>(mut input: &'a [u8], outcomes: &mut Vec<Outcome>) -> Option<&'a [u8]> {
    let mut body = take_http_body(&mut input)?;
    body.retain(|byte: &u8| !byte.is_ascii_whitespace());
    for response in str::from_utf8(&body).ok()?.split(r#""status":"#).skip(1) {
        outcomes.push(if !response.contains(r#""error":"""#) {
            Outcome::Failed
        } else if response.starts_with(r#""UNDER_LIMIT""#) {
            Outcome::Allowed
        } else {
            Outcome::Denied
        });
    }
    Some(input)
}

#[derive(Default)]
struct Stats {
    /// Indexed by [`Outcome`].
    counts: [u64; 3],
    latencies_ns: Vec<u64>,
}

impl Stats {
    fn record(&mut self, outcome: Outcome, latency: Duration) {
        self.counts[outcome as usize] += 1;
        self.latencies_ns.push(latency.as_nanos() as u64);
    }
}

struct Connection {
    socket: TcpStream,
    input: Vec<u8>,
    output: Vec<u8>,
    /// When each unanswered check was queued, so that waiting for the socket counts as latency.
    in_flight: VecDeque<Instant>,
}

impl Connection {
    fn open(address: SocketAddr) -> io::Result<Self> {
        let socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        socket.set_nonblocking(true)?;
        Ok(Self {
            socket,
            input: Vec::new(),
            output: Vec::new(),
            in_flight: VecDeque::new(),
        })
    }

    /// Queues `count` checks, and sends as much as the socket takes.
    fn send(&mut self, count: usize, requests: &mut Requests) -> io::Result<()> {
        if count > 0 {
            self.in_flight
                .resize(self.in_flight.len() + count, Instant::now());
            requests.write(count, &mut self.output);
        }
        if !self.output.is_empty() {
            match self.socket.write(&self.output) {
                Ok(length) => drop(self.output.drain(..length)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn receive(
        &mut self,
        buffer: &mut [u8],
        options: &Options,
        stats: &mut Stats,
    ) -> io::Result<()> {
        match self.socket.read(buffer)? {
            0 => return Err(io::Error::other("the server closed a connection")),
            length => self.input.extend_from_slice(&buffer[..length]),
        }

        let now = Instant::now();
        let mut outcomes = Vec::with_capacity(options.depth);
        let mut input = &self.input[..];
        loop {
            let parsed = match options.protocol {
                Protocol::Resp => parse_resp(input, options, &mut outcomes),
                Protocol::RespWait => parse_resp_wait(input, options, &mut outcomes),
                Protocol::Http => parse_http(input, &mut outcomes),
                Protocol::Gubernator => parse_gubernator(input, &mut outcomes),
            };
            let Some(rest) = parsed else {
                break;
            };
            input = rest;
        }
        self.input.drain(..self.input.len() - input.len());

        for outcome in outcomes {
            let sent = self
                .in_flight
                .pop_front()
                .expect("a response without a request");
            stats.record(outcome, now - sent);
        }
        // A server that leaves Nagle's algorithm on holds its next reply until we acknowledge this
        // one. In a closed loop, the next request does that.
        if options.rate > 0.0 && !self.in_flight.is_empty() {
            // SAFETY: the option's value is a `c_int` of 4 bytes.
            unsafe { setsockopt(self.socket.as_raw_fd(), IPPROTO_TCP, TCP_QUICKACK, &1, 4) };
        }
        Ok(())
    }
}

fn generate(mut connections: Vec<Connection>, options: &Options, seed: u64) -> io::Result<Stats> {
    let placeholders = options.request.match_indices(KEY_PLACEHOLDER);
    let key_offsets: Vec<usize> = placeholders.map(|(offset, _)| offset).collect();
    assert!(!key_offsets.is_empty(), "the request has no key");
    let mut requests = Requests {
        options,
        key_offsets,
        random: seed,
    };
    let poll_fd = |c: &Connection| PollFd {
        fd: c.socket.as_raw_fd(),
        events: POLLIN,
        revents: 0,
    };
    let mut fds: Vec<_> = connections.iter().map(poll_fd).collect();

    let mut stats = Stats::default();
    let mut buffer = vec![0; 1 << 16];
    let count = connections.len();
    let rate = options.rate * count as f64 / options.connections as f64;

    let start = Instant::now();
    let mut scheduled = 0;
    loop {
        let elapsed = start.elapsed();
        let is_running = elapsed < options.duration;
        let is_idle = || connections.iter().all(|c| c.in_flight.is_empty());
        if !is_running && (is_idle() || elapsed > options.duration + DRAIN_TIME) {
            break;
        }

        // The schedule advances once per millisecond, like the timers of `ratelimitctl debug load`.
        let due = (elapsed.min(options.duration).as_millis() as f64 * rate / 1000.0) as usize;
        for (index, connection) in connections.iter_mut().enumerate() {
            let new_checks = if rate > 0.0 {
                // Deal the checks out in turn. The index staggers the rounding, so that the
                // shares of all connections add up to `due - scheduled`.
                (due + index) / count - (scheduled + index) / count
            } else if is_running {
                options.depth - connection.in_flight.len()
            } else {
                0
            };
            connection.send(new_checks, &mut requests)?;
        }
        scheduled = due;

        // SAFETY: the pointer and the length describe `fds`.
        unsafe { poll(fds.as_mut_ptr(), fds.len() as c_ulong, 1) };
        for (connection, fd) in connections.iter_mut().zip(&mut fds) {
            if std::mem::take(&mut fd.revents) != 0 {
                connection.receive(&mut buffer, options, &mut stats)?;
            }
        }
    }

    for sent in connections.iter().flat_map(|c| &c.in_flight) {
        stats.record(Outcome::Failed, sent.elapsed());
    }
    Ok(stats)
}

fn print_report(threads: &[Stats], seconds: f64) {
    let total = |outcome| {
        threads
            .iter()
            .map(|t| t.counts[outcome as usize])
            .sum::<u64>()
    };
    let [allowed, denied, errors] = [Outcome::Allowed, Outcome::Denied, Outcome::Failed].map(total);
    let checks = allowed + denied;
    let mut latencies: Vec<_> = threads
        .iter()
        .flat_map(|t| &t.latencies_ns)
        .copied()
        .collect();
    let mean = latencies.iter().sum::<u64>() as f64 / latencies.len() as f64 / 1000.0;
    let [p50, p99, p99_9] = [500, 990, 999].map(|permille| {
        let rank = latencies.len() * permille / 1000;
        *latencies.select_nth_unstable(rank).1 as f64 / 1000.0
    });
    println!(
        r#"{{"checks":{checks},"checks_per_second":{:.0},"seconds":{seconds},"allowed":{allowed},
"denied":{denied},"errors":{errors},"not_sent":0,
"latency_us":{{"mean":{mean:.1},"p50":{p50},"p99":{p99},"p99_9":{p99_9}}}}}"#,
        checks as f64 / seconds
    );
}

fn main() -> io::Result<()> {
    let options = &Options::parse();
    let mut groups: Vec<_> = (0..options.threads).map(|_| Vec::new()).collect();
    for index in 0..options.connections {
        let address = options.addresses[index % options.addresses.len()];
        groups[index % options.threads].push(Connection::open(address)?);
    }

    let start = Instant::now();
    let stats = thread::scope(|scope| {
        let spawn = |(group, seed)| scope.spawn(move || generate(group, options, seed));
        let seeds = (1..).map(|index: u64| index.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        let threads: Vec<_> = groups.into_iter().zip(seeds).map(spawn).collect();
        let results = threads
            .into_iter()
            .map(|t| t.join().expect("a thread panicked"));
        results.collect::<io::Result<Vec<_>>>()
    })?;
    print_report(&stats, start.elapsed().as_secs_f64());
    Ok(())
}
