//! `inspect`: shows a key's counts, overrides, reservations and recent denials, and then its owner
//! and replicas.

mod denials;
mod explanation;
mod placement;

use std::time::Duration;

use placement::Placement;
use ratelimit_client::admin::{
    Admin, KeyInspection, KeyOwner, LimitInspection, ReservationInspection,
};
use ratelimit_client::internal::key_hasher;
use ratelimit_client::{Client, Error};
use ratelimit_core::api::{Key, KeyBackend as _, KeyTarget};
use ratelimit_core::policy::{LimitKind, Limits};
use ratelimit_core::protocol::call;
use ratelimit_core::protocol::client::{Namespace, PolicyRef};
use ratelimit_core::types::KeyHash;
use ratelimit_engine::clock::wall_now_ms;
use ratelimit_presentation::json::{ExplanationBody, OverrideBody};
use ratelimit_presentation::overview::RecentDenials;
use serde::Serialize;

use super::check::limits_from_flags;
use super::overrides::args::{KeyHashArgs, Target};
use super::overrides::describe_override;
use crate::cluster::{ClusterPoller, broadcast, with_cluster};
use crate::connect::{Connector, REQUEST_TIMEOUT};
use crate::error::{CliError, Exit};
use crate::format::{bar, duration, escape_key, number, or_blank};
use crate::output::{Output, Page, RED, Render, Table};
use crate::watch::WatchArgs;

const HELP: &str = "\
Examples:
  ratelimitctl inspect api user-7
  ratelimitctl inspect redis/throttle user-7 --limit '30/min burst 16'
  ratelimitctl inspect api user-7 -o json | jq '.limits[0].used'
  ratelimitctl inspect api user-7 -o json | jq '.recent_denials.denials'
  ratelimitctl inspect user-7 -o json | jq -r '.owner_address'

Inspecting a key takes no permits. The output says when the key's next check would be allowed, and \
what gives the key its limits. For a sliding window, the output includes a chart of when the \
permits were granted, with the oldest at the top.

The recent denials show how often the key was denied in each minute, and why. The nodes remember \
denials for up to a day, and the output says how far back its list is complete.

In the output, `owner` is the node that decides the key's checks. A key has the same owner under \
every policy. `target` is the node that should own the key, so if the two differ, the key is about \
to move. A replica that is not in sync is still catching up with the owner. For more detail, use \
`debug slot --key KEY`.

Only the owner can report the key's counts. If the owner is down, the command shows everything \
else. It then exits with 3 if you named a policy.

Requires an admin certificate.";

const CHART_ROWS: usize = 12;
const CHART_WIDTH: u16 = 40;

/// How long to wait for the owner if no policy is named. It is short, because the owner is then
/// asked only which replicas are in sync, and the output can do without that.
const SYNC_STATE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
#[command(after_help = HELP, override_usage = "ratelimitctl inspect [OPTIONS] [POLICY] <KEY>")]
pub(crate) struct InspectArgs {
    /// Name of the policy. Omit it to see only which nodes store the key
    ///
    /// For an inline limit, which callers send with their checks, give the full name: native/NAME,
    /// http/NAME, envoy/UNIT or redis/throttle.
    policy: Option<String>,
    /// Key to inspect
    key: Option<String>,
    #[command(flatten)]
    hash: KeyHashArgs,
    /// Inline limit that callers send for this key, such as 5/min; may be repeated
    ///
    /// Nodes do not store inline limits, so you have to say which limit to show.
    #[arg(short, long, value_name = "LIMIT", requires = "key")]
    limit: Vec<Limits>,
    #[command(flatten)]
    watch: WatchArgs,
}

impl InspectArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let query = self.query()?;

        // Why the last update has no counts. It is reported after the owner and replicas.
        let mut outage = None;
        with_cluster(connector, async |cluster| {
            let fetch = async || {
                let run = async |endpoint: &Admin| query.run(connector, endpoint).await;
                let inspection = connector.with_admin(run).await?;
                outage = inspection.outage;
                let explanation = match inspection.output.state {
                    Some(_) => query.explain(connector).await?,
                    None => None,
                };
                Ok(InspectOutput {
                    explanation,
                    recent_denials: query.read_denials(cluster).await?,
                    ..inspection.output
                })
            };
            self.watch.print(output, fetch).await
        })
        .await?;
        outage.map_or(Ok(Exit::Success), Err)
    }

    fn query(&self) -> Result<Query<'_>, CliError> {
        // clap assigns arguments from the left, so a lone key arrives in `policy`.
        let (policy, key) = match (self.policy.as_deref(), self.key.as_deref()) {
            (policy, Some(key)) => (policy, Some(key)),
            (policy, None) if self.hash.key_hash.is_some() => (policy, None),
            (Some(key), None) => (None, Some(key)),
            (None, None) => {
                let error = CliError::message(Exit::Usage, "no key specified");
                return Err(error.hint("run `ratelimitctl inspect POLICY KEY`"));
            }
        };

        let inline_limits = if !self.limit.is_empty() {
            if let Some(name) = policy.filter(|name| !name.contains('/')) {
                let message = "--limit needs the full name of an inline policy";
                let hint = format!("write native/{name} or http/{name}, or omit --limit");
                return Err(CliError::message(Exit::Usage, message).hint(hint));
            }
            Some(limits_from_flags(&self.limit)?)
        } else if policy.is_some_and(|name| name.contains('/')) {
            return Err(missing_inline_limit());
        } else {
            None
        };
        let target = self.hash.target(policy.unwrap_or_default(), key);
        if !self.hash.literal {
            target.refuse_hash_as_text()?;
        }
        Ok(Query {
            policy,
            target,
            inline_limits,
        })
    }
}

/// The error for the full name of an inline policy without `--limit`.
pub(super) fn missing_inline_limit() -> CliError {
    CliError::message(Exit::Usage, "nodes do not keep an inline policy's limits")
        .hint("pass the limit that its requests send, such as --limit 5/min")
}

#[derive(Debug)]
struct Query<'a> {
    policy: Option<&'a str>,
    /// The policy and the key as requests name them.
    target: Target,
    inline_limits: Option<Limits>,
}

#[derive(Debug)]
struct Inspection {
    output: InspectOutput,
    /// Why the output lacks the counts that were asked for.
    outage: Option<CliError>,
}

impl Query<'_> {
    async fn run(&self, connector: &Connector, endpoint: &Admin) -> Result<Inspection, CliError> {
        let (_, key) = self.target.parts();
        let routing_key = routing_key(endpoint, key);
        let endpoint_view = endpoint.owner(&routing_key).await?;

        // Only the owner has the counts, and knows which replicas are in sync.
        let mut owner_view = None;
        let ask = async |owner: &Admin| {
            let view = owner.owner(&routing_key).await?;
            owner_view = view.is_served().then_some(view);
            self.read_state(owner).await
        };
        let timeout = match self.policy {
            Some(_) => REQUEST_TIMEOUT,
            None => SYNC_STATE_TIMEOUT,
        };
        let response = with_owner(connector, endpoint, &endpoint_view, timeout, ask).await;
        let (state, outage) = match response {
            Ok(state) => (state, None),
            Err(_) if self.policy.is_none() => (None, None),
            Err(error) if error.is_unreachable() => (None, Some(error)),
            Err(error) => return Err(error),
        };

        // The ring only adds the replicas' addresses.
        let ring = endpoint.ring().await.unwrap_or_default();
        let counted_as = state.as_ref().map_or(&self.target.key, |state| &state.key);
        let output = InspectOutput {
            policy: self.policy.map(str::to_owned),
            key: counted_as.clone(),
            placement: Placement::new(&owner_view.unwrap_or(endpoint_view), &ring),
            state: self
                .policy
                .zip(state)
                .map(|(policy, state)| KeyState::new(policy, state)),
            explanation: None,
            recent_denials: None,
        };
        Ok(Inspection { output, outage })
    }

    /// Returns `None` if the owner has the counts but cannot vouch for them, as without a quorum,
    /// or if it runs a release that cannot explain a key.
    async fn explain(&self, connector: &Connector) -> Result<Option<ExplanationBody>, CliError> {
        let (policy, key) = self.target.parts();
        let explain = async |client: &Client| -> Result<_, Error> {
            let inline = Namespace::split(policy);
            let mut target = KeyTarget::new(inline.map_or(policy, |(_, name)| name), key);
            target.limits.clone_from(&self.inline_limits);
            let mut target = target.to_wire()?;
            if let (PolicyRef::Inline { namespace, .. }, Some((of_callers, _))) =
                (&mut target.policy, inline)
            {
                *namespace = of_callers;
            }
            let call = call::key::explain(target);
            let response = client.execute(call.request(), REQUEST_TIMEOUT).await;
            Ok(response
                .ok()
                .and_then(|response| call.result(response).ok()))
        };
        let explanation = connector.with_admin_client(explain).await?;
        Ok(explanation.map(|explanation| ExplanationBody::new(policy, explanation)))
    }

    /// Asks every node, since any may have owned the key. Returns `None` if the query has no policy.
    async fn read_denials(
        &self,
        cluster: &mut ClusterPoller,
    ) -> Result<Option<RecentDenials>, CliError> {
        if self.policy.is_none() {
            return Ok(None);
        }
        let (policy, key) = self.target.parts();
        let ask = async |node: &Admin| node.denials(policy, key).await;
        let replies = broadcast(cluster, ask).await?;
        Ok(Some(RecentDenials::merge(&replies, wall_now_ms())))
    }

    /// Returns `None` if the query has no policy.
    async fn read_state(&self, owner: &Admin) -> Result<Option<KeyInspection>, Error> {
        if self.policy.is_none() {
            return Ok(None);
        }
        let (policy, key) = self.target.parts();
        let state = match self.inline_limits.clone() {
            Some(limits) => owner.inspect_inline(policy, key, limits).await?,
            None => owner.inspect(policy, key).await?,
        };
        Ok(Some(state))
    }
}

/// Reads a key's state from its owner. Unlike other reads, this works during a quarantine.
pub(super) async fn inspect_key(
    connector: &Connector,
    policy: &str,
    key: Key<'_>,
) -> Result<KeyInspection, CliError> {
    let inspect = async |owner: &Admin| owner.inspect(policy, key).await;
    connector
        .with_admin(async |endpoint| {
            let routing_key = routing_key(endpoint, key);
            let owner = endpoint.owner(&routing_key).await?;
            with_owner(connector, endpoint, &owner, REQUEST_TIMEOUT, inspect).await
        })
        .await
}

/// Returns the name under which [`Admin::owner`] finds a key. That request takes whatever looks
/// like a hash for one, so a text of that form is replaced with its own hash.
fn routing_key(endpoint: &Admin, key: Key<'_>) -> String {
    match key {
        Key::Hash(hash) => hash.to_string(),
        Key::Text(text) if KeyHash::matches(text) => {
            let hasher = key_hasher(endpoint);
            hasher.show(hasher.key(text)).to_string()
        }
        Key::Text(text) => text.to_owned(),
    }
}

/// Sends `request` to the owner that `endpoint` names in `view`. If the endpoint knows no owner, it
/// gets the request itself, so that its error explains the outage.
async fn with_owner<T>(
    connector: &Connector,
    endpoint: &Admin,
    view: &KeyOwner,
    timeout: Duration,
    request: impl AsyncFnOnce(&Admin) -> Result<T, Error>,
) -> Result<T, CliError> {
    let address = view.owner.as_ref().and_then(|owner| owner.address.as_ref());
    match address {
        Some(address) if !view.is_served() => {
            connector.with_admin_at(address, timeout, request).await
        }
        _ => Ok(request(endpoint).await?),
    }
}

/// What sets a key apart from the others of its policy.
#[derive(Debug, Serialize)]
pub(super) struct KeyExceptions {
    /// From the top layer down.
    overrides: Vec<OverrideBody>,
}

impl KeyExceptions {
    pub(super) fn new(policy: &str, state: &KeyInspection) -> Self {
        let object = |value| OverrideBody::new(policy, &state.key, value);
        Self {
            overrides: state.overrides.iter().cloned().map(object).collect(),
        }
    }

    pub(super) fn render(&self, page: &mut Page) {
        for object in &self.overrides {
            page.line(&format!(
                "{} layer: {}",
                object.layer,
                describe_override(object)
            ));
        }
    }
}

#[derive(Debug, Serialize)]
struct InspectOutput {
    policy: Option<String>,
    /// The key as the owner counts it: for an IPv6 address, its network. If `state` is `None`, the
    /// key as the user gave it.
    key: String,
    #[serde(flatten)]
    placement: Placement,
    /// `None` without a policy, or if the owner is unavailable.
    #[serde(flatten)]
    state: Option<KeyState>,
    /// As the HTTP API has it. `None` without `state`, or if the owner cannot explain the key.
    explanation: Option<ExplanationBody>,
    /// `None` without a policy.
    recent_denials: Option<RecentDenials>,
}

impl Render for InspectOutput {
    fn render(&self, page: &mut Page) {
        let mut fields = Vec::new();
        if let Some(policy) = &self.policy {
            fields.push(("policy", policy.clone()));
        }
        fields.push(("key", escape_key(&self.key)));
        fields.extend(self.explanation.iter().flat_map(explanation::fields));
        page.fields(&fields);

        if let Some(explanation) = &self.explanation {
            explanation::render_notes(explanation, page);
        }
        if let Some(state) = &self.state {
            state.render(page);
        } else if self.policy.is_some() {
            page.styled_line(RED, "the counts are unavailable");
        }
        if let Some(recent) = &self.recent_denials {
            denials::render(recent, page);
        }

        page.heading("where the key is stored");
        page.fields(&self.placement.fields(page));
    }
}

/// What the owner stores for a key under one policy.
#[derive(Debug, Serialize)]
struct KeyState {
    blocked: bool,
    #[serde(flatten)]
    exceptions: KeyExceptions,
    quarantine_ms: Option<u64>,
    limits: Vec<LimitInspection>,
    shadow_limits: Vec<LimitInspection>,
    reservations: Vec<ReservationInspection>,
}

impl KeyState {
    fn new(policy: &str, state: KeyInspection) -> Self {
        Self {
            exceptions: KeyExceptions::new(policy, &state),
            blocked: state.blocked,
            quarantine_ms: state.quarantine_ms,
            limits: state.limits,
            shadow_limits: state.shadow_limits,
            reservations: state.reservations,
        }
    }

    fn render(&self, page: &mut Page) {
        if let Some(remaining) = self.quarantine_ms.map(duration) {
            page.styled_line(RED, &format!("quarantined for another {remaining}"));
        }
        self.exceptions.render(page);
        if self.blocked {
            page.styled_line(RED, "blocked: every request is denied");
        } else if self.limits.is_empty() && self.shadow_limits.is_empty() {
            page.line("unlimited: nothing is counted");
        }
        for limit in &self.limits {
            render_limit(&limit.limit, limit, page);
        }
        for limit in &self.shadow_limits {
            render_limit(&format!("{} shadow", limit.limit), limit, page);
        }
        if self.reservations.is_empty() {
            return;
        }

        page.heading("open reservations");
        let mut table = Table::new(&self.reservations);
        table.left("ID", |open| open.id);
        table.right("PERMITS", |open| number(open.permits));
        table.right("EXPIRES IN", |open| duration(open.expires_after_ms));
        page.table(&table);
    }
}

/// Returns the permits granted in each equal part of the window, oldest first.
fn histogram(limit: &LimitInspection) -> [u64; CHART_ROWS] {
    let mut rows = [0_u64; CHART_ROWS];
    for bucket in &limit.buckets {
        let parts_ago = bucket.age_ms.saturating_mul(CHART_ROWS as u64) / limit.window_ms.max(1);
        let parts_ago = usize::try_from(parts_ago).unwrap_or(usize::MAX);
        // A bucket that starts before the window belongs to the first row.
        let row = &mut rows[(CHART_ROWS - 1).saturating_sub(parts_ago)];
        *row = row.saturating_add(bucket.permits);
    }
    rows
}

fn render_limit(name: &str, limit: &LimitInspection, page: &mut Page) {
    let used = number(limit.used);
    let permits = number(limit.permits);
    page.heading(&format!("{name}: {used} of {permits} used"));

    let event = match limit.kind {
        LimitKind::TokenBucket => Some("full again"),
        LimitKind::CalendarQuota => Some("resets"),
        _ => None,
    };
    if let Some(event) = event
        && limit.reset_after_ms > 0
    {
        page.line(&format!("{event} in {}", duration(limit.reset_after_ms)));
    }

    if !limit.buckets.is_empty() {
        render_chart(limit, page);
    }
}

fn render_chart(limit: &LimitInspection, page: &mut Page) {
    let histogram = histogram(limit);
    let max = histogram.into_iter().max().unwrap_or(0);
    let parts = CHART_ROWS as u64;

    let mut table = Table::new((1..=parts).rev().zip(histogram));
    table.right("SINCE", |(parts_ago, _)| {
        format!("{} ago", duration(limit.window_ms * parts_ago / parts))
    });
    table.right("PERMITS", |(_, permits)| {
        or_blank((permits > 0).then(|| number(permits)))
    });
    table.left("", |(_, permits)| bar(permits, max, CHART_WIDTH));
    page.table(&table);
}

#[cfg(test)]
mod tests {
    use ratelimit_client::admin::BucketInspection;

    use super::*;

    #[test]
    fn the_histogram_divides_the_window_evenly_and_keeps_every_permit() {
        let histogram = |buckets: &[(u64, u64)]| {
            let bucket = |&(age_ms, permits)| BucketInspection { age_ms, permits };
            let limit = LimitInspection {
                window_ms: 60_000,
                buckets: buckets.iter().map(bucket).collect(),
                ..LimitInspection::default()
            };
            histogram(&limit)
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
