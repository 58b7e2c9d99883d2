//! The lower part of the dashboard: latency, the busiest policies and the hot keys.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Stylize;
use ratatui::text::Line;
use ratatui::widgets::{Row, Table};
use ratelimit_client::admin::{CheckCounts, FailureCounts, FailureReason, HotKeys, NodeActivity};

use crate::format::{abbreviate_key, ellipsize, latency, number};

/// The lines that are not a policy or a key: the latency, two blank lines, two headers and the
/// total.
const FIXED_LINES: u16 = 6;

/// The most policies and keys that are shown, however tall the terminal is.
const MAX_ROWS: usize = 20;

/// The cluster's recent traffic.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    total: Rates,
    /// Those with failures first, and then the busiest.
    policies: Vec<(String, (Rates, FailureCounts))>,
    /// Refused credentials per 1,000 seconds.
    refused: u64,
    /// Requests by the upper bound of their latency in µs.
    latencies: BTreeMap<u64, u64>,
    hot: HotKeys,
}

/// Checks per 1,000 seconds, so that rare ones do not round to 0.
#[derive(Debug, Clone, Copy, Default)]
struct Rates {
    allowed: u64,
    denied: u64,
    degraded: u64,
    failed: u64,
}

impl Rates {
    fn add(&mut self, checks: CheckCounts, span_ms: u64) {
        let rate = |count| per_1000_seconds(count, span_ms);
        self.allowed = self.allowed.saturating_add(rate(checks.allowed));
        self.denied = self.denied.saturating_add(rate(checks.denied));
        self.degraded = self.degraded.saturating_add(rate(checks.degraded));
        self.failed = self.failed.saturating_add(rate(checks.failed));
    }

    const fn total(self) -> u64 {
        self.allowed
            .saturating_add(self.denied)
            .saturating_add(self.undecided())
    }

    const fn undecided(self) -> u64 {
        self.degraded.saturating_add(self.failed)
    }

    fn row(self, name: &str, name_width: u16, reason: Option<FailureReason>) -> Row<'static> {
        let name = Line::from(ellipsize(name, name_width));
        let rates = [self.allowed, self.denied, self.degraded, self.failed]
            .map(|rate| Line::from(per_second(rate)).right_aligned());
        let reason = reason.map(|reason| Line::from(reason.as_str()));
        let row = Row::new([name].into_iter().chain(rates).chain(reason));
        if self.undecided() > 0 { row.red() } else { row }
    }
}

fn per_1000_seconds(count: u64, span_ms: u64) -> u64 {
    count.saturating_mul(1_000_000) / span_ms.max(1)
}

fn per_second(per_1000_seconds: u64) -> String {
    match per_1000_seconds {
        1..1000 => "<1".to_owned(),
        rate => number(rate.saturating_add(500) / 1000),
    }
}

impl Traffic {
    /// Sums the latest sample and the hot keys of each node.
    pub(super) fn new(nodes: &[(NodeActivity, HotKeys)]) -> Self {
        let mut traffic = Self::default();
        let mut policies: BTreeMap<String, (Rates, FailureCounts)> = BTreeMap::new();
        for (activity, _) in nodes {
            let Some(sample) = activity.samples.last() else {
                continue;
            };
            traffic.total.add(sample.checks, sample.span_ms);
            let refused = per_1000_seconds(sample.refused, sample.span_ms);
            traffic.refused = traffic.refused.saturating_add(refused);
            for policy in &sample.policies {
                let (rates, failures) = policies.entry(policy.policy.clone()).or_default();
                rates.add(policy.checks, sample.span_ms);
                *failures += &policy.failures;
            }
            for bucket in &sample.latencies {
                let sum = traffic.latencies.entry(bucket.up_to_us).or_default();
                *sum = sum.saturating_add(bucket.requests);
            }
        }

        traffic.policies.extend(policies);

        traffic
            .policies
            .sort_by_key(|(_, (rates, _))| Reverse((rates.failed > 0, rates.total())));
        traffic.policies.truncate(MAX_ROWS);
        traffic.hot = HotKeys::merge(nodes.iter().map(|(_, hot)| hot), MAX_ROWS);
        traffic
    }

    /// The number of lines that show everything.
    pub(super) fn height(&self) -> u16 {
        FIXED_LINES + line_count(self.policies.len()) + self.key_lines()
    }

    fn key_lines(&self) -> u16 {
        line_count(self.hot.denied.len().max(self.hot.requested.len()))
    }

    /// Draws as many policies and keys as fit. Each list gets at least half of the lines.
    pub(super) fn draw(&self, frame: &mut Frame<'_>, area: Rect) {
        let lines = area.height.saturating_sub(FIXED_LINES);
        let policy_lines = (lines / 2)
            .max(lines.saturating_sub(self.key_lines()))
            .min(line_count(self.policies.len()));
        let key_lines = lines - policy_lines;

        // Both tables follow a blank line and have a header. The policies also have their total.
        let [_, latency, policies, _, keys] =
            Layout::vertical([1, 1, 2 + policy_lines, 1, 1 + key_lines]).areas(area);
        let mut headline = Line::from(self.latency_line()).bold();
        if self.refused > 0 {
            let rate = per_second(self.refused);
            headline.push_span(format!("   refused credentials {rate}/s").yellow());
        }
        frame.render_widget(headline, latency);
        self.draw_policies(frame, policies);

        // Merged again, so that the policies share the lines that are visible.
        let hot = HotKeys::merge([&self.hot], usize::from(key_lines));
        let [left, right] = Layout::horizontal([Constraint::Fill(1); 2])
            .spacing(2)
            .areas(keys);
        let denied = hot.denied.iter().map(|hot| {
            let mark = if hot.estimated { "~" } else { "" };
            (
                &hot.key,
                &hot.policy,
                format!("{mark}{}", number(hot.count)),
            )
        });
        draw_keys(frame, left, "MOST DENIED", hot.denied_span_ms, denied);
        let requested = hot.requested.iter();
        let requested = requested.map(|hot| (&hot.key, &hot.policy, number(hot.checks)));
        draw_keys(frame, right, "MOST REQUESTED", hot.span_ms, requested);
    }

    fn latency_line(&self) -> String {
        // Checks fail fast, so an outage would look like excellent latency.
        if self.total.undecided() > self.total.total() / 2 {
            return "latency   most checks are undecided".to_owned();
        }
        match (self.percentile(50), self.percentile(99)) {
            (Some(p50), Some(p99)) => format!("latency   p50 ≤ {p50}   p99 ≤ {p99}"),
            _ => "latency   no requests".to_owned(),
        }
    }

    /// The upper bound of the bucket that holds the percentile.
    fn percentile(&self, percent: u128) -> Option<String> {
        let total: u128 = self.latencies.values().map(|&n| u128::from(n)).sum();
        let mut seen = 0;
        let (&us, _) = self.latencies.iter().find(|&(_, &requests)| {
            seen += u128::from(requests);
            seen * 100 >= total * percent
        })?;
        Some(latency(us))
    }

    fn draw_policies(&self, frame: &mut Frame<'_>, area: Rect) {
        const RATE_WIDTH: u16 = 10;
        const REASON_WIDTH: u16 = 22;
        // The reasons take their room from the names, but only while there are any.
        let room = area.width.saturating_sub(4 * (RATE_WIDTH + 1));
        let shows_reasons = self.total.failed > 0 && area.width >= 80;
        let reason_width = shows_reasons.then_some(REASON_WIDTH);
        let name_width = (room - reason_width.map_or(0, |width| width + 1)).clamp(8, 64);
        let widths = [name_width]
            .into_iter()
            .chain([RATE_WIDTH; 4])
            .chain(reason_width);

        let rates = ["ALLOWED/S", "DENIED/S", "DEGRADED/S", "FAILED/S"]
            .map(|header| Line::from(header).right_aligned());
        let reason = shows_reasons.then(|| Line::from("REASON"));
        let header = Row::new(
            [Line::from("POLICY")]
                .into_iter()
                .chain(rates)
                .chain(reason),
        );
        let policies = self.policies.iter().map(|(name, (rates, failures))| {
            let reason = failures.main_reason().filter(|_| shows_reasons);
            rates.row(name, name_width, reason)
        });
        let total = self.total.row("(all)", name_width, None);
        let rows = [total].into_iter().chain(policies);
        frame.render_widget(Table::new(rows, widths).header(header.dim()), area);
    }
}

/// Draws a list of keys, each with its policy and its count. The header of the counts is the period
/// that they cover.
fn draw_keys<'a>(
    frame: &mut Frame<'_>,
    area: Rect,
    title: &str,
    span_ms: u64,
    keys: impl Iterator<Item = (&'a String, &'a String, String)>,
) {
    const COUNT_WIDTH: u16 = 11;
    let span = match span_ms / 1000 {
        seconds @ ..120 => format!("LAST {seconds} s"),
        seconds => format!("LAST {} min", seconds / 60),
    };
    let names_width = area.width.saturating_sub(COUNT_WIDTH + 2);
    let policy_width = names_width / 3;
    let key_width = names_width - policy_width;
    let row = |key: &str, policy: &str, count: &str| {
        Row::new([
            Line::from(abbreviate_key(key, key_width.into())),
            Line::from(ellipsize(policy, policy_width)),
            Line::from(ellipsize(count, COUNT_WIDTH)).right_aligned(),
        ])
    };
    let rows = keys.map(|(key, policy, count)| row(key, policy, &count));
    let table = Table::new(rows, [key_width, policy_width, COUNT_WIDTH]);
    frame.render_widget(table.header(row(title, "POLICY", &span).dim()), area);
}

fn line_count(rows: usize) -> u16 {
    u16::try_from(rows).expect("there are at most MAX_ROWS")
}
