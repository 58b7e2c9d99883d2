//! Keeps this node's claim in step with its slots and policies, and holds its surveys.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::types::{Backoff, ClusterVersion, MonoTime, NodeId, Slot, SlotSet};
use ratelimit_engine::escrow::{Claim, MAX_SILENCE_MS, TermsByPolicy};
use ratelimit_engine::{Engine, clock};
use tokio::task::JoinSet;

use crate::catalog::{Catalog, CatalogService};
use crate::proxy::Forwarder;
use crate::replication::streams::Contacts;

/// The pauses between surveys that leave something to do. Each dials every member.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));

/// For how long the result of one update lets the node answer.
const UPDATE_VALID_MS: u64 = 1000;

/// The oldest contact on which an update may rely.
const MAX_CONTACT_AGE: Duration = Duration::from_millis(MAX_SILENCE_MS - UPDATE_VALID_MS);

#[derive(Debug)]
pub(crate) struct ClaimKeeper {
    engine: Arc<Engine>,
    forwarder: Arc<Forwarder>,
    catalog: Arc<CatalogService>,
    /// The terms of a catalog, which take a while to collect if it has many policies.
    terms: Option<(Arc<Catalog>, TermsByPolicy)>,
    /// Has at most one task.
    survey: JoinSet<()>,
    backoff: Backoff,
    next_survey: MonoTime,
}

impl ClaimKeeper {
    pub(crate) fn new(
        engine: &Arc<Engine>,
        forwarder: &Arc<Forwarder>,
        catalog: &Arc<CatalogService>,
    ) -> Self {
        Self {
            engine: Arc::clone(engine),
            forwarder: Arc::clone(forwarder),
            catalog: Arc::clone(catalog),
            terms: None,
            survey: JoinSet::new(),
            backoff: BACKOFF,
            next_survey: clock::mono_now(),
        }
    }

    /// Call this several times a second, on the runtime of the peer network.
    pub(crate) fn update(&mut self, contacts: &Contacts) {
        // The process may freeze at any point, so the clock is read before the contacts.
        let until = self.engine.now().plus_ms(UPDATE_VALID_MS);
        let (claim, connected) = self.wanted(&contacts.recent(MAX_CONTACT_AGE));
        let engine = Arc::clone(&self.engine);
        let escrow = engine.escrow();
        escrow.change_claims(|claims| claims.set_connected(connected, until));
        // A failed write stops the node.
        escrow
            .reserves()
            .finish_releases(engine.now(), engine.policies())
            .ok();

        self.survey.try_join_next();
        if !self.survey.is_empty() {
            return;
        }
        let has_releases = escrow.reserves().begin_releases(&claim.terms);
        let is_settled = escrow.change_claims(|claims| {
            claims.set_claim(claim);
            claims.is_settled()
        });

        let now = clock::mono_now();
        if is_settled && !has_releases {
            self.backoff = BACKOFF;
        } else if now >= self.next_survey {
            self.next_survey = now.plus(self.backoff.next_delay());
            let catalog = Arc::clone(&self.catalog);
            self.survey
                .spawn(async move { hold_survey(&engine, &catalog).await });
        }
    }

    /// What this node should claim, and the slots in which it is not cut off.
    fn wanted(&mut self, in_touch: &BTreeSet<NodeId>) -> (Claim, SlotSet) {
        let mut claim = Claim::default();
        let mut connected = SlotSet::EMPTY;
        let terms = self.active_terms();
        if terms.is_empty() {
            return (claim, connected);
        }

        let local = self.engine.info().node;
        let is_in_touch = |node: NodeId| node == local || in_touch.contains(&node);
        let mut is_replicated = false;
        for slot in Slot::all() {
            let Some(owner) = self.forwarder.map().owner_info(slot) else {
                continue;
            };
            if owner.replicas.quorum() == 1 {
                continue;
            }
            is_replicated = true;
            // A learner is not among the replicas.
            if owner.replicas.contains(local) {
                claim.slots.insert(slot);
                let is_cut_off = if owner.node == local {
                    self.engine.lacks_quorum(slot)
                } else {
                    self.forwarder.is_unresponsive(owner.node)
                };
                // A process that has just woken up has not noticed yet that it is cut off.
                let has_contact = owner.replicas.has_quorum(is_in_touch);
                connected.set(slot, has_contact && !is_cut_off);
            }
        }

        // With one replica, the owner answers just as quickly, and needs no reserve.
        if is_replicated {
            claim.terms = terms;
        }
        if self.forwarder.is_partitioned() || self.forwarder.is_removed() {
            connected = SlotSet::EMPTY;
        }
        (claim, connected)
    }

    fn active_terms(&mut self) -> TermsByPolicy {
        let catalog = self.catalog.current();
        if !catalog.is_fetched() || catalog.cluster_version() < ClusterVersion::V2 {
            return TermsByPolicy::default();
        }
        self.terms
            .take_if(|(known, _)| !Arc::ptr_eq(known, &catalog));
        let (_, terms) = self.terms.get_or_insert_with(|| {
            let terms = TermsByPolicy::of(catalog.policy_set());
            (catalog, terms)
        });
        terms.clone()
    }
}

async fn hold_survey(engine: &Engine, catalog: &CatalogService) {
    let escrow = engine.escrow();
    let own = escrow.claim();
    let Some(mut members) = catalog.survey_claims(&own.terms).await else {
        return tracing::debug!("a member has missed the survey for the policies' tolerances");
    };

    let now = engine.now();
    members.remove(&engine.info().node);
    let mut claims: Vec<Claim> = members.into_values().collect();
    escrow.change_claims(|own| own.on_survey(&claims, now));
    claims.push(own);
    escrow.reserves().on_survey(&claims, now);
}
