//! Refuses a change of the policies that would orphan an admin's overrides, and says what to do.
//!
//! The node that receives the change searches all slots, with the requests of `override list`. An
//! override that is set between the search and the change is not seen.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::policy::PolicySet;
use ratelimit_core::protocol::client::RequestBody;
use ratelimit_core::protocol::error::WireError;
use ratelimit_engine::{Engine, OrphanCause, OrphanSearch};
use tokio::runtime::Handle;

use crate::proxy::{Forwarder, Hop, RequestRouter};

/// Outlasts a hand-off, and most failovers.
const PAGE_TIMEOUT: Duration = Duration::from_secs(8);

const FORCE_ADVICE: &str = "To force the change, run `ratelimitctl policy apply FILE --force`. \
    `policy rollback` takes --force too, and `PUT /v1/policies` takes `force=true`";

#[derive(Debug)]
pub(super) struct OrphanGuard {
    router: Arc<RequestRouter>,
}

impl OrphanGuard {
    pub(super) fn new(engine: &Arc<Engine>, forwarder: &Arc<Forwarder>) -> Self {
        let router = RequestRouter::new(Arc::<Engine>::clone(engine), Arc::clone(forwarder));
        Self {
            router: Arc::new(router),
        }
    }

    /// Fails with a message for the admin, unless `new` is known to orphan no override of `old`.
    ///
    /// The requests run on `runtime`, which must outlive the connections that they open.
    pub(super) async fn check(
        &self,
        old: &PolicySet,
        new: &PolicySet,
        runtime: &Handle,
    ) -> Result<(), String> {
        let mut search = OrphanSearch::new(old, new);
        if let Err(error) = self.read_pages(&mut search, runtime).await {
            return Err(format!(
                "nothing was applied, because the change could leave overrides or blocks without \
                 effect, and they cannot be listed now: {error}.\n{FORCE_ADVICE}"
            ));
        }
        search.finish().map_err(|orphans| {
            let advice = advice(orphans.first_cause());
            format!("nothing was applied: {orphans}.\n{advice}\n{FORCE_ADVICE}")
        })
    }

    async fn read_pages(
        &self,
        search: &mut OrphanSearch,
        runtime: &Handle,
    ) -> Result<(), WireError> {
        let mut next = search.first_request();
        while let Some(request) = next {
            let body = RequestBody::List(request.clone());
            let retry = &self.router.retry;
            let page = retry.start_command(&body, request.slot(), PAGE_TIMEOUT, Hop::Client);
            let page = runtime.spawn(page).await;
            next = search.on_page(request, page.map_err(|_| WireError::Unavailable)?)?;
        }
        Ok(())
    }
}

/// The commands that move or delete the overrides.
fn advice(cause: &OrphanCause) -> String {
    let rewrite = |policy: &str, field: &str, name: &str| {
        let pattern = name.replace('.', "\\.");
        format!(
            "`ratelimitctl override export --policy {policy} | \
             sed -n 's/\"{field}\":\"{pattern}\"/\"{field}\":\"NEW\"/p' | \
             ratelimitctl override import -`"
        )
    };
    let delete = |policy: &str| {
        format!(
            "To delete them, find them with `ratelimitctl override list --policy {policy}`, and run \
             `ratelimitctl override delete {policy} KEY --layer LAYER` for each."
        )
    };
    match cause {
        OrphanCause::Tier { policy, tier } => format!(
            "To move them to the tier NEW, first apply a file that has both tiers, and then run \
             {}.\n{}",
            rewrite(policy, "tier", tier),
            delete(policy)
        ),
        OrphanCause::Policy(policy) => format!(
            "To copy them to the policy NEW, first apply a file that has both policies, then run \
             {}, and then force the change.\n{}",
            rewrite(policy, "policy", policy),
            delete(policy)
        ),
        OrphanCause::EnvoyKey(policy) => format!(
            "To copy them, save them with `ratelimitctl override export --policy {policy} \
             overrides.jsonl`, edit the keys in that file, run `ratelimitctl override import \
             overrides.jsonl`, and then force the change.\n{}",
            delete(policy)
        ),
        OrphanCause::Ipv6Prefix { .. } => "To move them, force the change, find them with \
            `ratelimitctl override list`, and set each again for the client's address, with \
            `ratelimitctl block` or `ratelimitctl override set`.\n\
            To delete them, before or after the change, run \
            `ratelimitctl override delete POLICY KEY --layer LAYER` for each key as it is listed."
            .to_owned(),
    }
}
