//! `inspect`: shows a key's counts, override and reservations.

use ratelimit_client::{Admin, KeyInspection, LimitInspection};
use ratelimit_core::policy::{LimitKind, Limits};
use serde::Serialize;

use super::check::limits_from_flags;
use super::overrides::OverrideObject;
use crate::connect::{Connector, REQUEST_TIMEOUT};
use crate::error::{CliError, Exit};
use crate::format::{bar, duration, escape, number};
use crate::output::{Column, Output, Page, RED, Render};

const HELP: &str = "\
Examples:
  ratelimitctl inspect api user-7
  ratelimitctl inspect redis/throttle user-7 --limit '30/min burst 16'
  ratelimitctl inspect api user-7 -o json | jq '.limits[0].used'

For a sliding window, a chart shows when permits were granted, from the start of the window down to
now. Inspecting a key consumes no permits.

Requires an admin certificate.";

const CHART_ROWS: usize = 12;
const CHART_WIDTH: u16 = 40;

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct InspectArgs {
    /// Policy name, or NAMESPACE/NAME for an inline policy
    policy: String,
    /// Key to inspect
    key: String,
    /// The limit that requests send for an inline policy, such as 5/min; may be repeated
    #[arg(short, long, value_name = "LIMIT")]
    limit: Vec<Limits>,
}

impl InspectArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let limits = if !self.limit.is_empty() {
            Some(limits_from_flags(&self.limit)?)
        } else if self.policy.contains('/') {
            let error =
                CliError::message(Exit::Usage, "nodes do not keep an inline policy's limits");
            return Err(error.hint("pass the limit that its requests send, such as --limit 5/min"));
        } else {
            None
        };
        let state = inspect_key(connector, &self.policy, &self.key, limits).await?;
        output.print(&InspectOutput::new(self, &state))?;
        Ok(Exit::Success)
    }
}

/// Reads a key's state from its owner. Unlike other reads, this works during a quarantine.
pub(super) async fn inspect_key(
    connector: &Connector,
    policy: &str,
    key: &str,
    inline: Option<Limits>,
) -> Result<KeyInspection, CliError> {
    let inspect = async |admin: &Admin| match inline.clone() {
        Some(limits) => admin.inspect_inline(policy, key, limits).await,
        None => admin.inspect(policy, key).await,
    };
    connector
        .with_admin(async |admin| {
            let owner = admin.owner(key).await?;
            if owner.served || owner.owner_address.is_empty() {
                return Ok(inspect(admin).await?);
            }
            connector
                .with_admin_at(&owner.owner_address, REQUEST_TIMEOUT, inspect)
                .await
        })
        .await
}

/// What sets a key apart from the others of its policy.
#[derive(Debug, Serialize)]
pub(super) struct KeyExceptions {
    #[serde(rename = "override")]
    key_override: Option<OverrideObject>,
    /// The time left of a block by the policy's `block_for`, or 0.
    blocked_ms: u64,
}

impl KeyExceptions {
    pub(super) fn new(policy: &str, state: &KeyInspection) -> Self {
        let value = state.key_override.as_ref();
        Self {
            key_override: value.map(|value| OverrideObject::new(policy, &state.key, value)),
            blocked_ms: state.blocked_ms,
        }
    }

    pub(super) fn render(&self, page: &mut Page) {
        if let Some(object) = &self.key_override {
            page.line(&format!("override: {}", object.describe()));
        }
        if self.blocked_ms > 0 {
            let left = duration(self.blocked_ms);
            page.styled_line(RED, &format!("blocked after a denial, for another {left}"));
        }
    }
}

#[derive(Debug, Serialize)]
struct InspectOutput {
    policy: String,
    /// For an IPv6 address, its network.
    key: String,
    slot: u16,
    blocked: bool,
    #[serde(flatten)]
    exceptions: KeyExceptions,
    quarantine_ms: u64,
    limits: Vec<LimitUsage>,
    reservations: Vec<OpenReservation>,
}

#[derive(Debug, Serialize)]
struct OpenReservation {
    id: u64,
    permits: u64,
    expires_after_ms: u64,
}

impl InspectOutput {
    fn new(args: InspectArgs, state: &KeyInspection) -> Self {
        let usage = |limit| LimitUsage::new(limit, state.now_ms);
        let reservation = |&(id, permits, expires_after_ms)| OpenReservation {
            id,
            permits,
            expires_after_ms,
        };
        Self {
            exceptions: KeyExceptions::new(&args.policy, state),
            policy: args.policy,
            key: state.key.clone(),
            blocked: state.blocked,
            slot: state.slot,
            quarantine_ms: state.quarantine_ms,
            limits: state.limits.iter().map(usage).collect(),
            reservations: state.reservations.iter().map(reservation).collect(),
        }
    }
}

impl Render for InspectOutput {
    fn render(&self, page: &mut Page) {
        page.fields(&[
            ("policy", self.policy.clone()),
            ("key", escape(&self.key)),
            ("slot", self.slot.to_string()),
        ]);
        if self.quarantine_ms > 0 {
            let remaining = duration(self.quarantine_ms);
            page.styled_line(RED, &format!("quarantined for another {remaining}"));
        }
        self.exceptions.render(page);
        if self.blocked {
            page.styled_line(RED, "blocked: every request is denied");
        } else if self.limits.is_empty() {
            page.line("unlimited: nothing is counted");
        }
        for limit in &self.limits {
            limit.render(page);
        }
        if self.reservations.is_empty() {
            return;
        }
        page.heading("open reservations");
        let columns = [
            Column::left("ID"),
            Column::right("PERMITS"),
            Column::right("EXPIRES IN"),
        ];
        let rows = self.reservations.iter().map(|reservation| {
            vec![
                reservation.id.to_string(),
                number(reservation.permits),
                duration(reservation.expires_after_ms),
            ]
        });
        page.table(&columns, rows);
    }
}

#[derive(Debug, Default, Serialize)]
struct LimitUsage {
    limit: String,
    #[serde(rename = "type")]
    kind: LimitKind,
    permits: u64,
    window_ms: u64,
    bucket_ms: u64,
    used: u64,
    reset_after_ms: u64,
    /// Oldest first. Only a sliding window has buckets.
    buckets: Vec<BucketUsage>,
}

#[derive(Debug, Serialize)]
struct BucketUsage {
    /// The time since the start of the bucket.
    age_ms: u64,
    permits: u64,
}

impl LimitUsage {
    fn new(limit: &LimitInspection, now_ms: u64) -> Self {
        let bucket = |&(start_ms, permits)| BucketUsage {
            age_ms: now_ms.saturating_sub(start_ms),
            permits,
        };
        Self {
            limit: limit.limit.clone(),
            kind: limit.kind,
            permits: limit.permits,
            window_ms: limit.window_ms,
            bucket_ms: limit.bucket_ms,
            used: limit.used,
            reset_after_ms: limit.reset_after_ms,
            buckets: limit.buckets.iter().map(bucket).collect(),
        }
    }

    /// Returns the permits granted in each equal part of the window, oldest first.
    fn histogram(&self) -> [u64; CHART_ROWS] {
        let mut rows = [0_u64; CHART_ROWS];
        for bucket in &self.buckets {
            let parts_ago = bucket.age_ms.saturating_mul(CHART_ROWS as u64) / self.window_ms.max(1);
            let parts_ago = usize::try_from(parts_ago).unwrap_or(usize::MAX);
            let row = &mut rows[(CHART_ROWS - 1).saturating_sub(parts_ago)];
            *row = row.saturating_add(bucket.permits);
        }
        rows
    }

    fn render(&self, page: &mut Page) {
        let used = number(self.used);
        let permits = number(self.permits);
        page.heading(&format!("{}: {used} of {permits} used", self.limit));
        let event = match self.kind {
            LimitKind::TokenBucket => Some("full again"),
            LimitKind::CalendarQuota => Some("resets"),
            _ => None,
        };
        if let Some(event) = event.filter(|_| self.reset_after_ms > 0) {
            page.line(&format!("{event} in {}", duration(self.reset_after_ms)));
        }
        if self.buckets.is_empty() {
            return;
        }
        let histogram = self.histogram();
        let max = histogram.into_iter().max().unwrap_or(0);
        let parts = CHART_ROWS as u64;
        let rows = (1..=parts)
            .rev()
            .zip(histogram)
            .map(|(parts_ago, permits)| {
                let count = (permits > 0).then(|| number(permits));
                vec![
                    format!("{} ago", duration(self.window_ms * parts_ago / parts)),
                    count.unwrap_or_default(),
                    bar(permits, max, CHART_WIDTH),
                ]
            });
        let columns = [
            Column::right("SINCE"),
            Column::right("PERMITS"),
            Column::left(""),
        ];
        page.table(&columns, rows);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_histogram_divides_the_window_evenly_and_keeps_every_permit() {
        let histogram = |buckets: &[(u64, u64)]| {
            let bucket = |&(age_ms, permits)| BucketUsage { age_ms, permits };
            let usage = LimitUsage {
                window_ms: 60_000,
                buckets: buckets.iter().map(bucket).collect(),
                ..LimitUsage::default()
            };
            usage.histogram()
        };
        assert_eq!(histogram(&[]), [0; 12]);
        assert_eq!(histogram(&[(0, 5)]), [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 5]);
        assert_eq!(
            histogram(&[(4999, 5), (5000, 7)]),
            [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 7, 5]
        );
        // The oldest bucket can start before the window does.
        assert_eq!(
            histogram(&[(60_999, 1), (59_000, 2)]),
            [3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]
        );
    }
}
