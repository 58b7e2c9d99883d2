//! `check`: requests one decision, as an application would.

use distributed_rate_limiter::policy::MAX_LIMITS;
use distributed_rate_limiter::{Decision, Limit, Limits};
use serde::Serialize;

use crate::connect::{Connector, REQUEST_TIMEOUT};
use crate::error::{CliError, Exit};
use crate::format::{duration, millis, number};
use crate::output::{self, GREEN, Output, Page, RED, Render};

const HELP: &str = "\
Examples:
  ratelimitctl check api user-7
  ratelimitctl check upload-bytes user-7 --cost 20000
  ratelimitctl check api user-7 --peek -o json
  ratelimitctl check signup user-7 --limit 5/min
  if ratelimitctl check api nightly; then run-backup; fi

An allowed check consumes permits unless you pass --peek. Exits with 0 if allowed, 1 if denied,
and 3 during an outage.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct CheckArgs {
    /// Policy name
    policy: String,
    /// Key to check, such as a user ID
    key: String,
    /// Number of permits to request; 0 consumes nothing
    #[arg(long, default_value_t = 1, value_name = "N")]
    cost: u64,
    /// Show the decision without consuming permits
    #[arg(long)]
    peek: bool,
    /// Define POLICY inline with this limit, such as 5/min; may be repeated. Requires
    /// `allow_request_limits`. It shares no counts with a configured policy of the same name
    #[arg(short, long, value_name = "LIMIT")]
    limit: Vec<Limit>,
}

impl CheckArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let decision = connector
            .with_client(REQUEST_TIMEOUT, async |client| {
                let mut call = if self.peek {
                    client.peek(&self.policy, &self.key)
                } else {
                    client.check(&self.policy, &self.key)
                };
                if !self.limit.is_empty() {
                    call = call.limits(limits_from_flags(&self.limit)?);
                }
                Ok::<_, CliError>(call.cost(self.cost).await?)
            })
            .await?;
        output.print(&CheckOutput::from(decision))?;
        if decision.shadow_denied {
            output::eprint_line("note: this would be denied, but the policy is in shadow mode");
        }
        Ok(Exit::success_if(decision.allowed))
    }
}

/// Combines the values of a repeated `--limit` flag.
pub(super) fn limits_from_flags(limits: &[Limit]) -> Result<Limits, CliError> {
    Limits::new(limits.to_vec()).ok_or_else(|| {
        let message = format!("--limit can be given at most {MAX_LIMITS} times");
        CliError::message(Exit::Usage, message)
    })
}

#[derive(Debug, Serialize)]
struct CheckOutput {
    allowed: bool,
    limit: u64,
    remaining: u64,
    reset_after_ms: u64,
    retry_after_ms: u64,
    source: &'static str,
    shadow_denied: bool,
}

impl From<Decision> for CheckOutput {
    fn from(decision: Decision) -> Self {
        Self {
            allowed: decision.allowed,
            limit: decision.limit,
            remaining: decision.remaining,
            reset_after_ms: millis(decision.reset_after),
            retry_after_ms: millis(decision.retry_after),
            source: decision.source.as_str(),
            shadow_denied: decision.shadow_denied,
        }
    }
}

impl Render for CheckOutput {
    fn render(&self, page: &mut Page) {
        let allowed = if self.allowed {
            page.paint(GREEN, "yes")
        } else {
            page.paint(RED, "no")
        };
        let mut fields = vec![
            ("allowed", allowed),
            ("limit", number(self.limit)),
            ("remaining", number(self.remaining)),
            ("reset after", duration(self.reset_after_ms)),
        ];
        if self.retry_after_ms > 0 {
            fields.push(("retry after", duration(self.retry_after_ms)));
        }
        fields.push(("source", self.source.to_owned()));
        page.fields(&fields);
    }
}
