//! The load on the application, which is about 65 requests per second.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use super::application::Application;
use super::record::Request;
use crate::support::{Counts, Outcome};

/// Customers who behave alike. Their keys are `NAME-0`, `NAME-1` and so on.
pub(super) struct Group {
    name: &'static str,
    pub(super) route: &'static str,
    keys: usize,
    /// Each caller uses the keys in turn, and pauses after each response.
    callers: usize,
    pause_ms: u64,
    /// The bytes of an upload, or the tokens of a chat.
    size: u64,
    is_greedy: bool,
}

#[rustfmt::skip]
pub(super) const GROUPS: [Group; 12] = [
    // These stay under half of their limits. The users are among the keys of the population.
    Group { name: "reader",   route: "search", keys: 15,        callers: 1, pause_ms: 100,  size: 0,         is_greedy: false },
    Group { name: "member",   route: "login",  keys: 1000,      callers: 1, pause_ms: 500,  size: 0,         is_greedy: false },
    Group { name: "user",     route: "upload", keys: 1_000_000, callers: 1, pause_ms: 50,   size: 1000,      is_greedy: false },
    Group { name: "writer",   route: "chat",   keys: 3,         callers: 1, pause_ms: 10,   size: 100,       is_greedy: false },
    // These exceed a window of a minute, an hour or a day, a bucket and a concurrency limit.
    Group { name: "scraper",  route: "search", keys: 4,         callers: 2, pause_ms: 200,  size: 0,         is_greedy: true },
    Group { name: "guesser",  route: "login",  keys: 10,        callers: 1, pause_ms: 500,  size: 0,         is_greedy: true },
    Group { name: "hoarder",  route: "upload", keys: 2,         callers: 1, pause_ms: 200,  size: 2_000_000, is_greedy: true },
    Group { name: "novelist", route: "chat",   keys: 3,         callers: 1, pause_ms: 500,  size: 12_000,    is_greedy: true },
    Group { name: "swarm",    route: "chat",   keys: 1,         callers: 6, pause_ms: 300,  size: 1,         is_greedy: true },
    // These change plans, and exceed both. The spender uses up the free quota while on `pro`.
    Group { name: "switcher", route: "search", keys: 1,         callers: 2, pause_ms: 250,  size: 0,         is_greedy: true },
    Group { name: "spender",  route: "chat",   keys: 1,         callers: 2, pause_ms: 500,  size: 25_000,    is_greedy: true },
    // This one changes plans, and stays under half of either.
    Group { name: "doubter",  route: "search", keys: 1,         callers: 1, pause_ms: 1500, size: 0,         is_greedy: false },
];

impl Group {
    pub(super) fn keys(&self) -> impl Iterator<Item = String> + Clone {
        (0..self.keys).map(|number| format!("{}-{number}", self.name))
    }

    /// Returns the number of requests.
    fn call(&self, application: &Application<'_>, stop: &AtomicBool) -> usize {
        let mut requests = 0;
        for key in self.keys().cycle() {
            if stop.load(Ordering::Relaxed) {
                break;
            }
            let path = format!("/{}?key={key}&size={}", self.route, self.size);
            let response = application.get(&path);
            assert!(response.is_ok(), "{path}: {:?}", response.err());
            requests += 1;
            thread::sleep(Duration::from_millis(self.pause_ms));
        }
        requests
    }
}

/// Sends requests until `stop` is set, and returns their number.
pub(super) fn visit(application: &Application<'_>, stop: &AtomicBool) -> usize {
    thread::scope(|scope| {
        let mut callers = Vec::new();
        for group in &GROUPS {
            for _ in 0..group.callers {
                callers.push(scope.spawn(|| group.call(application, stop)));
            }
        }
        callers
            .into_iter()
            .map(|caller| caller.join().unwrap())
            .sum()
    })
}

/// Prints how the checks of each group ended, and names the groups whose record proves nothing.
pub(super) fn summarize(requests: &[Request]) -> Vec<String> {
    let mut inconclusive = Vec::new();
    for Group {
        name, is_greedy, ..
    } in GROUPS
    {
        let mut counts = Counts::default();
        let mut slowest = Duration::ZERO;
        for request in requests
            .iter()
            .filter(|request| request.key.starts_with(name))
        {
            counts.count(request.outcome);
            if request.outcome != Outcome::Failed {
                let waited_ns = request.decided_ns() - request.arrived_ns;
                slowest = slowest.max(Duration::from_nanos(waited_ns));
            }
        }
        println!("{name:>8}: {counts:?}, slowest decision {slowest:.1?}");
        if counts.granted == 0 || (is_greedy && counts.denied == 0) {
            inconclusive.push(format!(
                "{name} had too few grants or denials to prove anything"
            ));
        }
    }
    inconclusive
}
