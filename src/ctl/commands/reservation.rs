//! `reservation`: permits for work whose cost is known only afterwards.

use std::time::Duration;

use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;
use ratelimit_config::parse_duration;
use ratelimit_core::api::{Error, Reservation, granted_ttl};
use ratelimit_core::policy::MAX_RESERVATION_TTL;
use serde::Serialize;

use super::check::{AtomicOutput, CheckList, WaitArgs};
use crate::connect::{Connector, REQUEST_TIMEOUT};
use crate::error::{CliError, Exit};
use crate::format::millis;
use crate::output::{Output, Page, Render};

const HELP: &str = "\
Examples:
  token=$(ratelimitctl reservation reserve tokens team-3 --cost 4000) &&
    ratelimitctl reservation settle \"$token\" 2750

Use a reservation for work whose cost you learn only afterwards. Reserve an estimate before the \
work starts, and settle the reservation with the real cost when the work is done.";

const RESERVE_HELP: &str = "\
Examples:
  ratelimitctl reservation reserve tokens team-3 --cost 4000
  ratelimitctl reservation reserve requests user-7 tokens team-3 \\
      --cost 1,4000 --id job-17
  ratelimitctl reservation reserve deployments production --ttl 10min --wait 1hour

The command prints a token that identifies the reservation. Pass this token to `settle`, `renew` \
or `cancel`. You can also use it with the HTTP API. If the reservation expires before you settle \
or cancel it, its whole estimate stays counted.

The command exits with 0 if the reservation is allowed, and with 1 if it is denied.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ReservationArgs {
    #[command(subcommand)]
    command: ReservationCommand,
}

#[derive(Debug, Subcommand)]
enum ReservationCommand {
    /// Take permits for an estimated cost, and print a reservation token
    Reserve(ReserveArgs),
    /// Close a reservation, and replace its estimate with the real cost
    Settle(SettleArgs),
    /// Keep a reservation open for longer, by restarting its time to live
    Renew(TokenArgs),
    /// Close a reservation, and give back its permits
    Cancel(TokenArgs),
}

impl ReservationArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        match self.command {
            ReservationCommand::Reserve(args) => args.run(connector, output).await,
            ReservationCommand::Settle(SettleArgs { token, costs }) => {
                let settle = async |open: Reservation| Ok(open.settle_all(costs).await?);
                token.run(connector, output, "settled", settle).await
            }
            ReservationCommand::Renew(token) => {
                let renew = async |open: Reservation| open.renew().await;
                token.run(connector, output, "renewed", renew).await
            }
            ReservationCommand::Cancel(token) => {
                let cancel = async |open: Reservation| Ok(open.cancel().await?);
                token.run(connector, output, "cancelled", cancel).await
            }
        }
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = RESERVE_HELP)]
struct ReserveArgs {
    #[command(flatten)]
    checks: CheckList,
    #[command(flatten)]
    waiting: WaitArgs,
    /// How long the reservation stays open unless you renew it
    ///
    /// The maximum is the policy's `max_ttl`, or one day if the policy does not set it. The default
    /// is one minute, or the maximum if that is shorter.
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    ttl: Option<Duration>,
    /// Identifier that makes it safe to run the command again
    ///
    /// While the reservation is open, running the command with the same ID prints the same token
    /// and takes no more permits.
    // An empty id is probably an unset variable, which would merge unrelated reservations.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    id: Option<String>,
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = parse_duration(text).map_err(|error| error.to_string())?;
    if ttl.is_zero() || ttl > MAX_RESERVATION_TTL {
        return Err("must be from 1 ms to 1 day; renew a reservation to hold it longer".to_owned());
    }
    Ok(ttl)
}

impl ReserveArgs {
    async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let checks = self.checks.parse()?;
        let (decision, reservation) = connector
            .with_waiting_client(async |client| {
                let mut call = client.reserve_all(checks.clone());
                if let Some(ttl) = self.ttl {
                    call = call.ttl(ttl);
                }
                if let Some(id) = &self.id {
                    call = call.id(id);
                }
                if let Some(max_wait) = self.waiting.wait {
                    call = call.max_wait(max_wait);
                }
                let reserved = match call.await {
                    Err(Error::RateLimitExceeded { decisions, .. }) => {
                        return Ok((decisions.into(), None));
                    }
                    result => result?,
                };
                let ttl = granted_ttl(&reserved.reservation);
                let token = client.detach(reserved.reservation);
                Ok::<_, Error>((reserved.decision, Some((token, ttl))))
            })
            .await?;
        let mut atomic = AtomicOutput::new(&checks, &decision);
        if let Some((token, ttl)) = reservation {
            atomic.body.reservation = Some(token);
            atomic.body.ttl_ms = Some(millis(ttl));
        }
        output.print(&atomic)?;
        Ok(Exit::success_if(decision.allowed))
    }
}

#[derive(Debug, clap::Args)]
struct TokenArgs {
    /// Token that `reserve` has printed
    #[arg(allow_hyphen_values = true)]
    token: String,
}

impl TokenArgs {
    async fn run(
        self,
        connector: &Connector,
        output: Output,
        status: &'static str,
        operation: impl AsyncFnOnce(Reservation) -> Result<(), Error>,
    ) -> Result<Exit, CliError> {
        connector
            .with_client(REQUEST_TIMEOUT, async |client| {
                let reservation = client.reservation_from_token(&self.token).map_err(|_| {
                    CliError::message(Exit::Usage, "not a reservation token of this cluster")
                        .hint("pass the whole token that `reservation reserve` printed")
                })?;
                Ok::<_, CliError>(operation(reservation).await?)
            })
            .await?;
        output.print(&StatusOutput { status })?;
        Ok(Exit::Success)
    }
}

#[derive(Debug, clap::Args)]
struct SettleArgs {
    #[command(flatten)]
    token: TokenArgs,
    /// Real cost for each key, in the order in which you reserved the keys
    ///
    /// A cost may be higher than its estimate.
    #[arg(required = true, value_name = "COST", value_delimiter = ',')]
    costs: Vec<u64>,
}

#[derive(Debug, Serialize)]
struct StatusOutput {
    status: &'static str,
}

impl Render for StatusOutput {
    fn render(&self, page: &mut Page) {
        page.line(&format!("{} the reservation", self.status));
    }
}
