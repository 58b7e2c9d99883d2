//! `inspect`: shows a key's buckets and reservations.

use std::time::Duration;

use distributed_rate_limiter::client::{Admin, KeyInspection, LimitInspection};
use distributed_rate_limiter::{Limit, Limits};
use serde::Serialize;

use super::check::limits_from_flags;
use crate::connect::{Connector, REQUEST_TIMEOUT};
use crate::error::{CliError, Exit};
use crate::format::{bar, duration, escape, number};
use crate::output::{Column, Output, Page, RED, Render};

const HELP: &str = "\
Examples:
  ratelimitctl inspect api user-7
  ratelimitctl inspect redis/throttle user-7 --limit 16/32s
  ratelimitctl inspect api user-7 -o json | jq '.limits[0].used'

For each limit, a chart shows when permits were granted, from the start of the window down to now.
Inspecting a key consumes no permits.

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
        let inspect = async |admin: &Admin| match limits.clone() {
            Some(limits) => admin.inspect_inline(&self.policy, &self.key, limits).await,
            None => admin.inspect(&self.policy, &self.key).await,
        };
        let state = connector
            .with_admin(async |admin| {
                // Only the owner has the counts.
                let owner = admin.owner(&self.key).await?;
                if owner.served || owner.owner_address.is_empty() {
                    return Ok(inspect(admin).await?);
                }
                connector
                    .with_admin_at(&owner.owner_address, REQUEST_TIMEOUT, inspect)
                    .await
            })
            .await?;
        output.print(&InspectOutput::new(self, &state))?;
        Ok(Exit::Success)
    }
}

#[derive(Debug, Serialize)]
struct InspectOutput {
    policy: String,
    /// For an IPv6 address, its network.
    key: String,
    slot: u16,
    blocked: bool,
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
        if self.blocked {
            page.styled_line(RED, "blocked by the policy");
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
    permits: u64,
    window_ms: u64,
    bucket_ms: u64,
    used: u64,
    /// Oldest first.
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
        let buckets: Vec<_> = limit.buckets.iter().map(bucket).collect();
        Self {
            limit: Limit::new(limit.permits, Duration::from_millis(limit.window_ms))
                .map(|limit| limit.to_string())
                .unwrap_or_default(),
            permits: limit.permits,
            window_ms: limit.window_ms,
            bucket_ms: limit.bucket_ms,
            used: buckets
                .iter()
                .map(|b| b.permits)
                .fold(0, u64::saturating_add),
            buckets,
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
        let (used, permits) = (number(self.used), number(self.permits));
        page.heading(&format!("{}: {used} of {permits} used", self.limit));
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
