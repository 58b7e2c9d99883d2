//! `check`: requests a decision, as an application would.

use std::time::Duration;

use ratelimit_config::parse_duration;
use ratelimit_core::api::{AtomicDecision, Check, CheckOptions, Error, RateLimiter};
use ratelimit_core::decision::Decision;
use ratelimit_core::policy::{Limits, MAX_LIMITS};
use ratelimit_core::types::Source;
use ratelimit_presentation::json::{DecisionBody, DecisionsBody};
use serde::Serialize;

use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{duration, escape, escape_key, millis, number, or_blank};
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
            output.print(&decision_body(check, &decision))?;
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
        let (pairs, unpaired) = self.pairs.as_chunks::<2>();

        if let [policy] = unpaired {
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
        let cycled_costs = self.cost.iter().cycle();
        let checks = pairs
            .iter()
            .zip(cycled_costs)
            .map(|([policy, key], &cost)| {
                let check = Check::new(policy, key).cost(cost);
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

/// The body has no `limits`: they describe HTTP's headers, and are not sent to a QUIC client.
fn decision_body<'a>(check: &Check<'a>, decision: &Decision) -> DecisionBody<'a> {
    DecisionBody::new(check.policy(), &decision.into(), Vec::new())
}

fn describe_cause(decision: &DecisionBody<'_>) -> Option<String> {
    let remark = if decision.allowed {
        " (not enforced)"
    } else {
        ""
    };
    decision.cause.map(|cause| format!("{cause}{remark}"))
}

/// Formats one of a decision's numbers of permits.
fn permits(decision: &DecisionBody<'_>, count: u64) -> String {
    if decision.source == Source::Unlimited {
        "unlimited".to_owned()
    } else {
        number(count)
    }
}

impl Render for DecisionBody<'_> {
    fn render(&self, page: &mut Page) {
        let mut fields = vec![
            ("allowed", yes_or_no(page, self.allowed)),
            ("limit", permits(self, self.limit)),
            ("remaining", permits(self, self.remaining)),
        ];
        if !self.permanent_block {
            fields.push(("reset after", duration(self.reset_after_ms)));
        }
        if self.retry_after_ms > 0 && !self.permanent_block {
            fields.push(("retry after", duration(self.retry_after_ms)));
        }
        fields.extend(describe_cause(self).map(|cause| ("cause", cause)));
        fields.push(("source", self.source.as_str().to_owned()));
        page.fields(&fields);
    }
}

/// The decision on several keys.
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub(super) struct AtomicOutput<'a> {
    pub(super) body: DecisionsBody<'a>,
    /// The key of each decision.
    #[serde(skip)]
    keys: Vec<&'a str>,
}

impl<'a> AtomicOutput<'a> {
    pub(super) fn new(checks: &[Check<'a>], atomic: &AtomicDecision) -> Self {
        let decisions = checks
            .iter()
            .zip(&atomic.decisions)
            .map(|(check, decision)| decision_body(check, decision));
        let body = DecisionsBody {
            allowed: atomic.allowed,
            retry_after_ms: millis(atomic.retry_after),
            decisions: decisions.collect(),
            reservation: None,
            ttl_ms: None,
        };
        let keys = checks.iter().map(Check::key).collect();
        Self { body, keys }
    }
}

impl Render for AtomicOutput<'_> {
    fn render(&self, page: &mut Page) {
        let Self { body, keys } = self;
        // The token stands alone, so that a shell can capture it.
        if let Some(token) = &body.reservation {
            return page.line(token);
        }

        let mut fields = vec![("allowed", yes_or_no(page, body.allowed))];
        let is_permanent = body.decisions.iter().any(|one| one.permanent_block);
        if body.retry_after_ms > 0 && !is_permanent {
            fields.push(("retry after", duration(body.retry_after_ms)));
        }
        page.fields(&fields);
        page.line("");
        let mut table = Table::new(keys.iter().zip(&body.decisions));
        table.left("POLICY", |(_, row)| row.policy);
        table.left("KEY", |(key, _)| escape_key(key));
        let verdict = |allowed| if allowed { "yes" } else { "no" };
        table.left("WITHIN LIMIT", |(_, row)| verdict(row.allowed));
        table.right("LIMIT", |(_, row)| permits(row, row.limit));
        table.right("REMAINING", |(_, row)| permits(row, row.remaining));
        table.left("SOURCE", |(_, row)| row.source.as_str());
        table.left("CAUSE", |(_, row)| or_blank(describe_cause(row)));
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
