//! `policy replay`: shows what a limit would have done to the traffic in an access log.
//!
//! The requests are decided offline by the server's own algorithm, using the log's timestamps.

mod access_log;
mod client;
mod formats;
mod timestamp;
mod traffic;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::PathBuf;

use access_log::{LineParser, LogOptions};
use ratelimit_algorithm::{KeyState, LimitContext};
use ratelimit_core::policy::{LimitKind, LimitList, Limits, TimeZone};
use ratelimit_core::types::SlotTime;
use serde::Serialize;
use traffic::Traffic;

use crate::error::{CliError, Exit};
use crate::format::{abbreviate_key, format_utc, number, plural, with_percent};
use crate::output::{GREEN, Output, Page, RED, Render, Table};
use crate::progress::Progress;

const HELP: &str = r#"Examples:
  ratelimitctl policy replay access.log.gz --limit 30/hour
  ratelimitctl policy replay access.log --limit 10/s --limit 1000/hour --by user
  ratelimitctl policy replay access.log --limit 100/min --limit '30/min shadow'
  ratelimitctl policy replay access.log --limit 5000/calendar-day \
      --timezone Europe/Berlin
  zcat *.gz |
    ratelimitctl policy replay - --limit 5/min --by 'regex:"POST /login.* "([^"]*)"$'
  kubectl logs deploy/caddy |
    ratelimitctl policy replay - --limit 100/min --by field:request.host
  ratelimitctl policy replay app.log --limit 100/min \
      --pattern '^(?<time>\S+) \S+ (?<ip>\S+)'

The command recognizes these log formats:
  - the common and combined formats of Apache and nginx
  - the default formats of Envoy, Istio, HAProxy, AWS load balancers and CloudFront
  - JSON lines with commonly used field names

A line may have a prefix from syslog, Docker Compose or Kubernetes. It may also
be wrapped in JSON by Docker or journald.

If a request came from a private address and the log has X-Forwarded-For, its
client is the last public address in that header. Behind a proxy with a public
address, such as a CDN, pass --trusted-proxies.

The command skips and reports the lines that it cannot parse, and those that
lack the key. If it has to skip every line, it exits with 2. It holds the log in
memory, and accepts up to 134 million requests.

As in a policy, a request must pass all of the limits, and a denied request
counts against none of them. A limit that ends in `shadow` is on trial and
denies nothing. It sees only the requests that the other limits allow, and the
report lists separately what it would have denied.

The result is an estimate, because a real client might have slowed down after
its first denial. If the log's timestamps are whole seconds, limits with short
windows also appear stricter than they are. A limit per second can appear up to
twice as strict."#;

/// Longer keys are truncated in the table, but not in JSON.
const MAX_KEY_CHARS: usize = 60;

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ReplayArgs {
    /// Access log to read, or `-` for stdin. It may be compressed with gzip
    log: PathBuf,
    /// Limit to try, such as 30/hour, "10/s burst 50" or 5000/calendar-day; may be repeated
    #[arg(short, long, required = true, value_name = "LIMIT")]
    limit: Vec<LimitList>,
    /// Time zone in which the periods of calendar quotas start, such as Europe/Berlin
    #[arg(long, default_value = "UTC", value_name = "ZONE")]
    timezone: TimeZone,
    #[command(flatten)]
    log_options: LogOptions,
    /// How many of the most denied keys to list
    #[arg(long, default_value_t = 10, value_name = "N")]
    top: usize,
}

impl ReplayArgs {
    pub(crate) fn run(self, output: Output) -> Result<Exit, CliError> {
        let limits = self.limits()?;
        let contains = |kind| limits.entries().iter().any(|it| it.limit.kind() == kind);
        if contains(LimitKind::Concurrency) {
            let message = "cannot replay a concurrency limit, because only the time of each \
                           request is read from the log, not its duration";
            return Err(CliError::message(Exit::Usage, message).hint("omit that limit"));
        }
        if self.timezone != TimeZone::UTC && !contains(LimitKind::CalendarQuota) {
            let message = "--timezone affects only calendar quotas, and no --limit is one";
            let hint = "write a limit that resets at midnight as 5000/calendar-day";
            return Err(CliError::message(Exit::Usage, message).hint(hint));
        }

        let traffic = Traffic::read(&self.log, &LineParser::new(self.log_options.clone()))?;
        traffic.report_skipped_lines();
        traffic.report_possible_proxies();
        if traffic.requests().is_empty() {
            let message = format!("no requests could be read from {}", self.log.display());
            let hint =
                "check --by, or describe the format with --pattern, --time-field or --time-format";
            return Err(CliError::message(Exit::Usage, message).hint(hint));
        }

        let counts = replay(&limits, &self.timezone, &traffic)?;
        output.print(&ReplayOutput::new(&self, &limits, &traffic, &counts))?;
        Ok(Exit::Success)
    }

    /// Combines the values of `--limit`.
    fn limits(&self) -> Result<LimitList, CliError> {
        if let Some(word) = self.limit.iter().find(|list| list.entries().is_empty()) {
            let message = format!("--limit needs a number of permits, such as 5/min, not `{word}`");
            return Err(CliError::message(Exit::Usage, message));
        }
        let entries: Vec<_> = self.limit.iter().flat_map(LimitList::entries).collect();
        LimitList::new(&entries).map_err(CliError::usage)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
struct RequestCounts {
    requests: u64,
    allowed: u64,
    denied: u64,
    /// The part of `allowed` that a shadow limit would have denied.
    shadow_denied: u64,
}

impl RequestCounts {
    fn record(&mut self, allowed: bool) {
        self.requests += 1;
        self.allowed += u64::from(allowed);
        self.denied += u64::from(!allowed);
    }
}

/// Decides all requests in order, and returns the counts of each key in [`Traffic::keys`].
fn replay(
    limits: &LimitList,
    zone: &TimeZone,
    traffic: &Traffic,
) -> Result<Vec<RequestCounts>, CliError> {
    let mut states = vec![KeyState::new(); traffic.keys().len()];
    let shadow_keys = limits.shadow.as_ref().map_or(0, |_| states.len());
    let mut shadow_states = vec![KeyState::new(); shadow_keys];
    let mut counts = vec![RequestCounts::default(); traffic.keys().len()];
    let first_ms = traffic.requests().first().map_or(0, |r| r.unix_ms);
    // Start one window after zero, so that no bucket is clamped to the start of the clock.
    let shadow_window_ms = limits.shadow.as_ref().map_or(0, Limits::longest_window_ms);
    let start = SlotTime::from_ms(limits.enforced.longest_window_ms().max(shadow_window_ms));

    let total = plural(traffic.requests().len() as u64, "request");
    let progress = Progress::start(move |done| format!("decided {} of {total}", number(done)));
    for request in traffic.requests() {
        progress.add(1);
        let now = start.plus_ms(request.unix_ms - first_ms);
        let key = request.key_index as usize;
        let context = LimitContext::with_wall_time(now, request.unix_ms, zone);
        let grants = |state: &mut KeyState, limits: &Limits| {
            let verdict = state.check(limits, 1, context);
            verdict.map(|it| it.granted).map_err(CliError::internal)
        };

        let allowed = !limits.enforced.is_counted() || grants(&mut states[key], &limits.enforced)?;
        counts[key].record(allowed);
        if allowed && let Some(shadow) = &limits.shadow {
            counts[key].shadow_denied += u64::from(!grants(&mut shadow_states[key], shadow)?);
        }
    }
    Ok(counts)
}

#[derive(Debug, Serialize)]
struct ReplayOutput {
    /// The limits and the key source.
    #[serde(skip)]
    description: String,
    /// The first and last timestamp of the log.
    #[serde(skip)]
    period: Option<(u64, u64)>,
    /// The number of requests in each log format.
    formats: BTreeMap<&'static str, u64>,
    requests: u64,
    keys: u64,
    allowed: u64,
    denied: u64,
    /// `None` without a shadow limit.
    shadow_denied: Option<u64>,
    skipped_lines: u64,
    /// The keys with the most denials and would-be denials.
    top: Vec<DeniedKey>,
}

#[derive(Debug, Serialize)]
struct DeniedKey {
    key: String,
    #[serde(flatten)]
    counts: RequestCounts,
}

impl ReplayOutput {
    fn new(
        args: &ReplayArgs,
        limits: &LimitList,
        traffic: &Traffic,
        counts: &[RequestCounts],
    ) -> Self {
        let keys = traffic.keys().iter().zip(counts);
        let denials = |counts: &RequestCounts| counts.denied + counts.shadow_denied;
        let mut denied_keys: Vec<_> = keys.filter(|(_, counts)| denials(counts) > 0).collect();
        denied_keys
            .sort_by_key(|&(key, counts)| (Reverse((denials(counts), counts.requests)), key));
        let top = denied_keys
            .into_iter()
            .take(args.top)
            .map(|(key, &counts)| DeniedKey {
                key: key.to_string(),
                counts,
            })
            .collect();

        let requests = traffic.requests();
        let shadow_denied = counts.iter().map(|counts| counts.shadow_denied).sum();
        let ends = requests.first().zip(requests.last());
        Self {
            description: format!("{limits} by {}", args.log_options.by),
            period: ends.map(|(first, last)| (first.unix_ms, last.unix_ms)),
            formats: traffic.formats().clone(),
            requests: requests.len() as u64,
            keys: traffic.keys().len() as u64,
            allowed: counts.iter().map(|counts| counts.allowed).sum(),
            denied: counts.iter().map(|counts| counts.denied).sum(),
            shadow_denied: limits.shadow.is_some().then_some(shadow_denied),
            skipped_lines: traffic.skipped_lines(),
            top,
        }
    }
}

impl Render for ReplayOutput {
    fn render(&self, page: &mut Page) {
        let share = |count| with_percent(&number(count), count, self.requests);
        let formats: Vec<_> = self
            .formats
            .iter()
            .map(|(name, &count)| format!("{name} ({})", number(count)))
            .collect();
        let mut fields = vec![
            ("limit", self.description.clone()),
            ("log format", formats.join(", ")),
        ];
        if let Some((first, last)) = self.period {
            fields.extend([("from", format_utc(first)), ("to", format_utc(last))]);
        }
        fields.extend([
            ("requests", number(self.requests)),
            ("keys", number(self.keys)),
            ("allowed", page.paint(GREEN, &share(self.allowed))),
            ("denied", page.paint(RED, &share(self.denied))),
        ]);
        fields.extend(
            self.shadow_denied
                .map(|count| ("would be denied", share(count))),
        );
        fields.push(("skipped lines", number(self.skipped_lines)));
        page.fields(&fields);
        if self.top.is_empty() {
            return;
        }

        page.heading("most denied keys");
        let mut table = Table::new(&self.top);
        table.left("KEY", |row| abbreviate_key(&row.key, MAX_KEY_CHARS));
        table.right("REQUESTS", |row| number(row.counts.requests));
        table.right("ALLOWED", |row| number(row.counts.allowed));
        table.right("DENIED", |row| number(row.counts.denied));
        if self.shadow_denied.is_some() {
            table.right("WOULD BE DENIED", |row| number(row.counts.shadow_denied));
        }
        page.table(&table);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use ratelimit_core::policy::Limit;

    use super::*;

    /// Replays `(timestamp, key)` pairs, and returns the allowed and denied counts of each key.
    /// The time zone is nine hours ahead of UTC.
    fn allowed_and_denied(limits: &[&str], requests: &[(u32, &str)]) -> Vec<(u64, u64)> {
        let limits = limits.join(",").parse().unwrap();
        let zone = "Asia/Tokyo".parse().unwrap();
        let counts = replay(&limits, &zone, &Traffic::from_requests(requests)).unwrap();
        counts.iter().map(|c| (c.allowed, c.denied)).collect()
    }

    /// The reference model: keeps the time of every grant.
    fn replay_with_exact_log(limits: &Limits, traffic: &Traffic) -> Vec<RequestCounts> {
        let mut counts = vec![RequestCounts::default(); traffic.keys().len()];
        let mut grants: Vec<Vec<u64>> = vec![Vec::new(); traffic.keys().len()];
        for request in traffic.requests() {
            let key = request.key_index as usize;
            let now = request.unix_ms;
            let allowed = limits.as_slice().iter().all(|limit| {
                let in_window = grants[key]
                    .iter()
                    .filter(|&at| at + limit.window_ms() >= now);
                (in_window.count() as u64) < limit.permits()
            });
            grants[key].extend(allowed.then_some(now));
            counts[key].record(allowed);
        }
        counts
    }

    #[test]
    fn a_request_exactly_one_window_old_still_counts() {
        let requests = [(0, "a"), (60, "a"), (61, "a"), (60, "b")];
        assert_eq!(allowed_and_denied(&["1/min"], &requests), [(2, 1), (1, 0)]);
    }

    #[test]
    fn a_request_denied_by_one_limit_does_not_count_against_the_others() {
        let requests = [0, 0, 0, 2, 4, 6].map(|second| (second, "a"));
        assert_eq!(allowed_and_denied(&["1/s", "3/min"], &requests), [(3, 3)]);
    }

    #[test]
    fn a_shadow_limit_reports_only_what_the_other_limits_allow() {
        let traffic = Traffic::from_requests(&[(0, "a"); 5]);
        for (limits, expected) in [
            ("3/min, 1/min shadow", [3, 2, 2]),
            ("1/min shadow", [5, 0, 4]),
        ] {
            let counts = replay(&limits.parse().unwrap(), &TimeZone::UTC, &traffic).unwrap()[0];
            let actual = [counts.allowed, counts.denied, counts.shadow_denied];
            assert_eq!(actual, expected, "{limits}");
        }
    }

    #[test]
    fn a_token_bucket_allows_a_burst_and_then_its_rate() {
        let requests = [0, 0, 0, 0, 11, 11].map(|second| (second, "a"));
        assert_eq!(allowed_and_denied(&["1/10s burst 3"], &requests), [(4, 2)]);
    }

    #[test]
    fn a_calendar_quota_resets_at_local_midnight() {
        let midnight = 10 * 86_400 + 15 * 3600;
        let requests = [midnight - 2, midnight - 1, midnight + 1].map(|second| (second, "a"));
        assert_eq!(allowed_and_denied(&["1/calendar-day"], &requests), [(2, 1)]);
    }

    proptest! {
        #[test]
        fn small_limits_agree_with_an_exact_log(
            requests in prop::collection::vec(
                (1_000_000_u32..1_000_200, prop::sample::select(&["a", "b", "c"][..])),
                0..300,
            ),
            limits in prop::collection::vec((1_u64..20, 1_u64..90), 1..4),
        ) {
            let limit = |(permits, seconds): (u64, u64)| format!("{permits}/{seconds}s").parse::<Limit>().unwrap();
            let limits = Limits::new(limits.into_iter().map(limit).collect()).unwrap();
            let traffic = Traffic::from_requests(&requests);
            prop_assert_eq!(replay(&limits.clone().into(), &TimeZone::UTC, &traffic).unwrap(), replay_with_exact_log(&limits, &traffic));
        }
    }
}
