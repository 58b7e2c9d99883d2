//! `check`: requests a decision, as an application would.

use std::time::Duration;

use ratelimit_config::parse_duration;
use ratelimit_core::api::{AtomicDecision, Check, CheckOptions, Error, RateLimiter};
use ratelimit_core::decision::Decision;
use ratelimit_core::policy::{DenialCause, Limits, MAX_LIMITS};
use ratelimit_core::types::Source;
use serde::Serialize;

use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{duration, escape, millis, number, or_blank};
use crate::output::{self, GREEN, Output, Page, RED, Render, Table};

const HELP: &str = "\
Examples:
  ratelimitctl check api user-7
  ratelimitctl check upload-bytes user-7 --cost 20000
  ratelimitctl check api user-7 --peek -o json
  ratelimitctl check signup user-7 --limit 5/min
  ratelimitctl check user user-7 address 192.0.2.1
  if ratelimitctl check api nightly; then run-backup; fi
  ratelimitctl check crawler example.com --wait 1min && curl https://example.com

An allowed check takes permits, unless you pass --peek. If you name several keys, either all of \
them are counted or none is. For a key that has a concurrency limit, use `reservation reserve` \
instead.

The command exits with 0 if the check is allowed, and with 1 if it is denied. It exits with 3 if \
no node is reachable or the key's counts are unavailable.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct CheckArgs {
    #[command(flatten)]
    checks: CheckList,
    #[command(flatten)]
    waiting: WaitArgs,
    /// Show what the decision for one key would be, without taking any permits
    #[arg(long, conflicts_with = "wait")]
    peek: bool,
}

impl CheckArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let checks = self.checks.parse()?;
        let decision: AtomicDecision = if let [check] = checks.as_slice() {
            let mut options = CheckOptions::default();
            options.peek = self.peek;
            options.max_wait = self.waiting.wait;
            let decision = connector
                .with_waiting_client(async |client| client.decide(check.clone(), options).await)
                .await?;
            output.print(&CheckOutput::from(decision))?;
            vec![decision].into()
        } else if self.peek {
            return Err(CliError::message(
                Exit::Usage,
                "--peek takes only one policy and key",
            ));
        } else {
            let decision = connector
                .with_waiting_client(async |client| {
                    let Some(max_wait) = self.waiting.wait else {
                        return client.check_all(checks.clone()).await;
                    };
                    match client.wait_all(checks.clone()).max_wait(max_wait).await {
                        Ok(granted) => Ok(granted.decision),
                        Err(Error::RateLimitExceeded { decisions, .. }) => Ok(decisions.into()),
                        Err(error) => Err(error),
                    }
                })
                .await?;
            output.print(&AtomicOutput::new(&checks, &decision))?;
            decision
        };

        if decision.allowed {
            for would_be in decision.decisions.iter().filter(|one| one.shadow_denied) {
                let note = match would_be.cause {
                    Some(cause) => format!("this is a would-be denial: {cause}"),
                    // Only a degraded decision has no cause.
                    None => {
                        "the counts are unavailable; without shadow mode this would fail".into()
                    }
                };
                output::eprint_line(&format!("note: {note}"));
            }
        }
        Ok(Exit::success_if(decision.allowed))
    }
}

#[derive(Debug, clap::Args)]
pub(super) struct WaitArgs {
    /// Wait up to this long for the permits instead of being denied at once
    ///
    /// Callers that wait get their permits in order of arrival. The longest wait is one day.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(super) wait: Option<Duration>,
}

// The arguments of `check`, `charge` and `reservation reserve` that say what to count.
#[derive(Debug, clap::Args)]
pub(super) struct CheckList {
    /// Name of a policy, followed by a key such as a user ID. You can give several pairs
    #[arg(required = true, value_name = "POLICY KEY")]
    pairs: Vec<String>,
    /// Number of permits to take
    ///
    /// Give one number for all keys, or a comma-separated list with a number for each key. A cost
    /// of 0 takes nothing.
    #[arg(long, default_value = "1", value_name = "N,…", value_delimiter = ',')]
    cost: Vec<u64>,
    #[command(flatten)]
    inline: InlineLimits,
}

impl CheckList {
    pub(super) fn parse(&self) -> Result<Vec<Check<'_>>, CliError> {
        let invalid = |message: String| Err(CliError::message(Exit::Usage, message));
        let count = self.pairs.len() / 2;
        let costs = self.cost.len();
        let pairs = self.pairs.chunks_exact(2);

        if let [policy] = pairs.remainder() {
            return invalid(format!("policy {} has no key", escape(policy)));
        }
        if costs != 1 && costs != count {
            return invalid(format!(
                "--cost needs one value, or one per key, but has {costs}"
            ));
        }
        let inline = self.inline.parse()?;
        if inline.is_some() && count > 1 {
            return invalid("--limit takes only one policy and key".to_owned());
        }

        // A single cost repeats for every key.
        let checks = pairs.zip(self.cost.iter().cycle()).map(|(pair, &cost)| {
            let check = Check::new(&pair[0], &pair[1]).cost(cost);
            match &inline {
                Some(limits) => check.limits(limits.clone()),
                None => check,
            }
        });
        Ok(checks.collect())
    }
}

#[derive(Debug, clap::Args)]
pub(super) struct InlineLimits {
    /// Use this limit, such as 5/min, instead of a configured policy; may be repeated
    ///
    /// This is called an inline limit, and requires `allow_inline_limits = true` in limits.toml.
    /// POLICY can then be any name. Its keys are counted separately from those of a configured
    /// policy with the same name.
    #[arg(short, long, value_name = "LIMIT")]
    limit: Vec<Limits>,
}

impl InlineLimits {
    pub(super) fn parse(&self) -> Result<Option<Limits>, CliError> {
        if self.limit.is_empty() {
            return Ok(None);
        }
        limits_from_flags(&self.limit).map(Some)
    }
}

/// Combines the values of a repeated `--limit` flag.
pub(super) fn limits_from_flags(flags: &[Limits]) -> Result<Limits, CliError> {
    if let Some(word) = flags.iter().find(|limits| !limits.is_counted()) {
        let message = format!("--limit needs a number of permits, such as 5/min, not `{word}`");
        return Err(CliError::message(Exit::Usage, message));
    }
    let limits = flags.iter().flat_map(Limits::as_slice).copied();
    Limits::new(limits.collect()).ok_or_else(|| {
        let message = format!("--limit takes at most {MAX_LIMITS} limits");
        CliError::message(Exit::Usage, message)
    })
}

#[derive(Debug, Serialize)]
struct CheckOutput {
    allowed: bool,
    limit: u64,
    window_ms: u64,
    remaining: u64,
    reset_after_ms: u64,
    replenish_after_ms: u64,
    retry_after_ms: u64,
    source: &'static str,
    shadow_denied: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    cause: Option<DenialCause>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    permanent_block: bool,
}

impl CheckOutput {
    fn describe_cause(&self) -> Option<String> {
        let remark = if self.allowed { " (not enforced)" } else { "" };
        self.cause.map(|cause| format!("{cause}{remark}"))
    }

    /// Formats one of this decision's numbers of permits.
    fn permits(&self, count: u64) -> String {
        if self.source == Source::Unlimited.as_str() {
            self.source.to_owned()
        } else {
            number(count)
        }
    }
}

impl From<Decision> for CheckOutput {
    fn from(decision: Decision) -> Self {
        Self {
            allowed: decision.allowed,
            limit: decision.limit,
            window_ms: millis(decision.window),
            remaining: decision.remaining,
            reset_after_ms: millis(decision.reset_after),
            replenish_after_ms: millis(decision.replenish_after),
            retry_after_ms: millis(decision.retry_after),
            source: decision.source.as_str(),
            shadow_denied: decision.shadow_denied,
            cause: decision.cause,
            permanent_block: decision.permanent_block,
        }
    }
}

impl Render for CheckOutput {
    fn render(&self, page: &mut Page) {
        let mut fields = vec![
            ("allowed", yes_or_no(page, self.allowed)),
            ("limit", self.permits(self.limit)),
            ("remaining", self.permits(self.remaining)),
        ];
        if !self.permanent_block {
            fields.push(("reset after", duration(self.reset_after_ms)));
        }
        if self.retry_after_ms > 0 && !self.permanent_block {
            fields.push(("retry after", duration(self.retry_after_ms)));
        }
        fields.extend(self.describe_cause().map(|cause| ("cause", cause)));
        fields.push(("source", self.source.to_owned()));
        page.fields(&fields);
    }
}

/// The decision on several keys.
#[derive(Debug, Serialize)]
pub(super) struct AtomicOutput {
    allowed: bool,
    retry_after_ms: u64,
    decisions: Vec<KeyOutput>,
}

#[derive(Debug, Serialize)]
struct KeyOutput {
    policy: String,
    key: String,
    #[serde(flatten)]
    decision: CheckOutput,
}

impl AtomicOutput {
    pub(super) fn new(checks: &[Check<'_>], atomic: &AtomicDecision) -> Self {
        let decisions = checks
            .iter()
            .zip(&atomic.decisions)
            .map(|(check, &decision)| KeyOutput {
                policy: check.policy().to_owned(),
                key: check.key().to_owned(),
                decision: decision.into(),
            });
        Self {
            allowed: atomic.allowed,
            retry_after_ms: millis(atomic.retry_after),
            decisions: decisions.collect(),
        }
    }
}

impl Render for AtomicOutput {
    fn render(&self, page: &mut Page) {
        let mut fields = vec![("allowed", yes_or_no(page, self.allowed))];
        let mut keys = self.decisions.iter();
        if self.retry_after_ms > 0 && !keys.any(|key| key.decision.permanent_block) {
            fields.push(("retry after", duration(self.retry_after_ms)));
        }
        page.fields(&fields);
        page.line("");
        let mut table = Table::new(&self.decisions);
        table.left("POLICY", |row| &row.policy);
        table.left("KEY", |row| escape(&row.key));
        let verdict = |allowed| if allowed { "yes" } else { "no" };
        table.left("WITHIN LIMIT", |row| verdict(row.decision.allowed));
        table.right("LIMIT", |row| row.decision.permits(row.decision.limit));
        table.right("REMAINING", |row| {
            row.decision.permits(row.decision.remaining)
        });
        table.left("SOURCE", |row| row.decision.source);
        table.left("CAUSE", |row| or_blank(row.decision.describe_cause()));
        page.table(&table);
    }
}

fn yes_or_no(page: &Page, allowed: bool) -> String {
    if allowed {
        page.paint(GREEN, "yes")
    } else {
        page.paint(RED, "no")
    }
}
