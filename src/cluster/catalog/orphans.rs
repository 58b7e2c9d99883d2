//! Refuses a change of the policies that would orphan an admin's overrides, or usage under a limit
//! of a day or more, and says what to do.
//!
//! The node that receives the change searches all slots, with the requests of `override list`. An
//! override that is set between the search and the change is not seen.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::policy::PolicySet;
use ratelimit_core::protocol::client::RequestBody;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::listing::ListFilter;
use ratelimit_core::types::{ClusterVersion, Slot};
use ratelimit_engine::{Engine, OrphanCause, OrphanSearch};
use tokio::runtime::Handle;

use crate::proxy::{Forwarder, Hop, RequestRouter};

/// Outlasts a hand-off, and most failovers.
const PAGE_TIMEOUT: Duration = Duration::from_secs(8);

const FORCE_ADVICE: &str = "To force the change, run `ratelimitctl policy apply FILE --force`. \
    `policy rollback` takes --force too, and `PUT /v1/policies` takes `force=true`";

const USAGE_ADVICE: &str = "Usage is stored under the policy's name and the key. To keep it, do \
    not rename the policy or change how its keys are built. You can still edit its limits.";

#[derive(Debug)]
pub(super) struct OrphanGuard {
    engine: Arc<Engine>,
    router: Arc<RequestRouter>,
    /// The node is for development or tests.
    is_throwaway: bool,
}

impl OrphanGuard {
    pub(super) fn new(
        engine: &Arc<Engine>,
        forwarder: &Arc<Forwarder>,
        is_throwaway: bool,
    ) -> Self {
        let router = RequestRouter::new(Arc::<Engine>::clone(engine), Arc::clone(forwarder));
        Self {
            engine: Arc::clone(engine),
            router: Arc::new(router),
            is_throwaway,
        }
    }

    /// Fails with a message for the admin, unless `new` is known to orphan nothing of `old`.
    ///
    /// The requests run on `runtime`, which must outlive the connections that they open.
    pub(super) async fn check(
        &self,
        old: &PolicySet,
        new: &PolicySet,
        runtime: &Handle,
    ) -> Result<(), String> {
        let mut search = OrphanSearch::new(old, new);
        if self.is_throwaway {
            search.ignore_removals();
        }
        if let Err(error) = self.read_pages(&mut search, runtime).await {
            return Err(format!(
                "nothing was applied, because the change could leave overrides, blocks or usage \
                 without effect, and they cannot be listed now: {error}.\n{FORCE_ADVICE}"
            ));
        }
        search.finish().map_err(|orphans| {
            let mut lines = vec![format!("nothing was applied: {orphans}.")];
            lines.extend(orphans.cause_with_overrides().map(advice));
            lines.extend(orphans.has_usage().then(|| USAGE_ADVICE.to_owned()));
            lines.push(FORCE_ADVICE.to_owned());
            lines.join("\n")
        })
    }

    async fn read_pages(
        &self,
        search: &mut OrphanSearch,
        runtime: &Handle,
    ) -> Result<(), WireError> {
        let mut next = search.first_request();
        while let Some(request) = next {
            if matches!(request.filter, ListFilter::LongUsage { .. }) && !self.can_search_usage() {
                let reason = "the previous release cannot search for usage; finish the upgrade \
                              with `ratelimitctl cluster finalize` first"
                    .to_owned();
                return Err(WireError::CommandRefused { reason });
            }
            let body = RequestBody::List(request.clone());
            let retry = &self.router.retry;
            let page = retry.start_command(&body, request.slot(), PAGE_TIMEOUT, Hop::Client);
            let page = runtime.spawn(page).await;
            next = search.on_page(request, page.map_err(|_| WireError::Unavailable)?)?;
        }
        Ok(())
    }

    /// A node that serves every slot asks no other.
    fn can_search_usage(&self) -> bool {
        self.engine.versions().active() >= ClusterVersion::V3
            || Slot::all().all(|slot| self.engine.serves(slot))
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
            "Rewrite the keys of any file overrides in the new file. To copy the others, save them \
             with `ratelimitctl override export --policy {policy} overrides.jsonl`, edit the keys \
             in that file, run `ratelimitctl override import overrides.jsonl`, and then force the \
             change.\n{}",
            delete(policy)
        ),
        OrphanCause::EnvoyPolicy(policy) => format!(
            "First apply a file that has both policies, with any file overrides in both. To copy \
             the others to the policy NEW, run {}, and then force the change.\n{}",
            rewrite(policy, "policy", policy),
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
