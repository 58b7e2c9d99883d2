//! The catalog's interface on every node. It passes changes to the owner of the catalog's slot.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use ratelimit_core::policy::PolicySet;
use ratelimit_core::protocol::admin::{ActivePolicies, PolicyFileState, PolicyTag};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::snapshot::{SnapshotChunk, SnapshotRequest};
use ratelimit_core::runtime::spawn_blocking;
use ratelimit_core::types::{ClusterVersion, NodeId, Slot};
use ratelimit_engine::escrow::{Claim, TermsByPolicy};
use ratelimit_engine::{CredentialMarks, Engine, PromiseError, clock};
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use super::contents::{Author, Catalog, ParsedPolicies, encode};
use super::copy::{self, LocalCopy};
use super::file::{
    FileAction, FileContents, FileProgress, FileTracker, Hold, LoadReason, PendingChange,
    check_length,
};
use super::finalize::collect_promises;
use super::message::{
    Holding, Obstacle, Outcome, PolicyChange, Promise, Request, RequestError, Response,
};
use super::orphans::OrphanGuard;
use super::owner::{self, CatalogOwner};
use super::peers::PeerRevisions;
use super::survey::Survey;
use crate::audit::admin_change;
use crate::options::{ClusterOptions, LoadedPolicyFile};
use crate::peer::{SnapshotClient, SnapshotStreamError};
use crate::proxy::Forwarder;
use crate::revision::{PolicySetVersion, Revision};
use crate::start_error::StartError;

/// Metadata key of the [`FileProgress`].
const FILE_PROGRESS_KEY: &str = "policy_file";

/// How long a request that has had no effect is repeated. It outlasts a hand-off or a failover.
const RETRY_PERIOD: Duration = Duration::from_secs(8);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How long a change waits for the other nodes to enforce it. One that has just died still counts
/// as connected, and must not make the change outlast a client's default timeout.
const PROPAGATION_TIMEOUT: Duration = Duration::from_millis(500);

/// How many concurrent changes one change may lose against, before it reports that it is busy.
const MAX_RACES: usize = 8;

/// A held change of the file is tried again after this delay, plus [`HOLD_FACTOR`] times as long as
/// the search has taken. So a million overrides are not listed all the time.
const HOLD_DELAY: Duration = Duration::from_secs(2);
const HOLD_FACTOR: u32 = 4;

/// Reads and changes the catalog. Shared by all threads. Every method is cancel safe, but leaves
/// the outcome of its change unknown if it is cancelled.
#[derive(Debug)]
pub struct CatalogService {
    engine: Arc<Engine>,
    forwarder: Arc<Forwarder>,
    copy: Arc<LocalCopy>,
    owner: CatalogOwner,
    orphans: OrphanGuard,
    peers: Arc<PeerRevisions>,
    /// What each peer has been sent on its current connection, or is being sent.
    sent_marks: Mutex<BTreeMap<NodeId, Arc<CredentialMarks>>>,
    /// Keeps an older result of [`Self::update_staleness`] from overwriting a newer one.
    staleness_lock: Mutex<()>,
    /// Reaches the peers, and must be used on this runtime. Set when the controller starts.
    network: OnceLock<(SnapshotClient, Handle)>,
    file: Mutex<FileTracker>,
    /// Held while the file is applied, so that its changes reach the owner in order.
    stored_progress: tokio::sync::Mutex<Option<FileProgress>>,
}

impl CatalogService {
    /// Activates the node's copy. A changed file waits for [`Self::reconcile`].
    pub(crate) fn load(
        engine: &Arc<Engine>,
        forwarder: &Arc<Forwarder>,
        options: &ClusterOptions<'_>,
        file: LoadedPolicyFile<'_>,
    ) -> Result<Self, StartError> {
        let contents = match file {
            Ok(set) => Ok(ParsedPolicies::from_set(set)?),
            Err(reason) => Err(reason.into()),
        };
        let copy = LocalCopy::load(
            engine,
            forwarder,
            contents.as_ref().ok(),
            options.config.replicas,
        )?;
        let copy = Arc::new(copy);

        let stored = engine.store().meta(FILE_PROGRESS_KEY)?;
        let stored = stored.and_then(|bytes| FileProgress::decode(&bytes));
        let progress = stored.unwrap_or_else(|| FileProgress::first(&contents));
        let active = copy.current();
        let mut tracker = FileTracker::new(engine.info().node, options.follow_policies, progress);
        let action = tracker.on_loaded(contents, LoadReason::Startup, &active);
        log_loaded_file(action, &tracker.state(&active));

        let peers = Arc::default();
        Ok(Self {
            engine: Arc::clone(engine),
            forwarder: Arc::clone(forwarder),
            owner: CatalogOwner::new(engine, &copy, &peers),
            orphans: OrphanGuard::new(engine, forwarder, options.is_throwaway),
            peers,
            sent_marks: Mutex::default(),
            staleness_lock: Mutex::new(()),
            copy,
            network: OnceLock::new(),
            file: Mutex::new(tracker),
            stored_progress: tokio::sync::Mutex::new(stored),
        })
    }

    /// This node's copy.
    pub fn current(&self) -> Arc<Catalog> {
        self.copy.current()
    }

    // An admin's requests.

    /// Makes `text` the next version, if the active one has one of the `expected` tags, and
    /// if it orphans no override or is forced. Returns the resulting policies, and the version before
    /// them.
    pub(crate) async fn set_policies(
        &self,
        text: &str,
        expected: Option<&[PolicyTag]>,
        force: bool,
        admin: &str,
    ) -> Result<(ActivePolicies, u64), WireError> {
        check_length(text).map_err(|reason| WireError::Malformed { reason })?;
        let change = PolicyChange {
            text: text.to_owned(),
            author: Author::admin(admin),
            expected: expected.map(<[_]>::to_vec),
            applied_after: None,
        };
        let (catalog, outcome) = if force {
            let request = Request::SetPolicies(change);
            let response = self.ask_owner_with_retries(&request).await?;
            self.adopt(response).await?
        } else {
            // The owner checks what only a new file may not have.
            let is_new = false;
            let policies = owner::parse(text, is_new).await?;
            match with_retries(|| self.submit(&change, &policies)).await? {
                Submitted::Answered(catalog, outcome) => (catalog, outcome),
                Submitted::Refused(reason) => return Err(WireError::CommandRefused { reason }),
            }
        };

        let version = catalog.version();
        let replaced = match outcome {
            Outcome::Changed => version.0.saturating_sub(1),
            Outcome::Unchanged => version.0,
            Outcome::Conflict => return Err(WireError::PoliciesChanged { version: version.0 }),
        };
        self.wait_for_peers(version).await;
        Ok((catalog.active_policies(), replaced))
    }

    /// Sends `change`, whose text has these `policies`, to the owner, unless it orphans overrides.
    ///
    /// The search goes by this node's copy, which may be out of date. So the change may replace only
    /// that version. If the owner has another, this node adopts it and starts again.
    async fn submit(
        &self,
        change: &PolicyChange,
        policies: &ParsedPolicies,
    ) -> Result<Submitted, RequestError> {
        let (_, runtime) = self.network.get().ok_or(Obstacle::NoQuorum)?;
        for _ in 0..MAX_RACES {
            let base = self.current();
            match owner::evaluate(&base, change, policies.clone()) {
                Ok((_, Outcome::Changed)) => {
                    let old = &base.policies().set;
                    if let Err(reason) = self.orphans.check(old, &policies.set, runtime).await {
                        return Ok(Submitted::Refused(reason));
                    }
                }
                // An owner on the previous release would accept it, and nobody has searched for
                // orphans.
                Err(WireError::CommandRefused { reason })
                    if base.cluster_version() < ClusterVersion::NEWEST =>
                {
                    return Ok(Submitted::Refused(reason));
                }
                _ => {}
            }

            let base_tag = Some(base.policy_tag()).filter(|&tag| change.may_replace(tag));
            let request = Request::SetPolicies(PolicyChange {
                expected: Some(Vec::from_iter(base_tag)),
                ..change.clone()
            });
            let response = match self.ask_owner(&request).await {
                Err(RequestError::Failed(WireError::CommandRefused { reason })) => {
                    return Ok(Submitted::Refused(reason));
                }
                response => response?,
            };
            let (catalog, outcome) = self.adopt(response).await?;
            if outcome != Outcome::Conflict || !change.may_replace(catalog.policy_tag()) {
                return Ok(Submitted::Answered(catalog, outcome));
            }
        }
        Err(Obstacle::Busy.into())
    }

    /// Gives the other nodes time to activate `version`. One that takes longer knows that it is
    /// [behind](Self::update_staleness), unless it is suspended.
    async fn wait_for_peers(&self, version: PolicySetVersion) {
        let caught_up = self.peers.wait_for_policies(version);
        timeout(PROPAGATION_TIMEOUT, caught_up).await.ok();
    }

    pub(crate) async fn set_replicas(&self, replicas: u8) -> Result<(), WireError> {
        let response = self
            .ask_owner_with_retries(&Request::SetReplicas(replicas))
            .await?;
        self.adopt(response).await.map(drop)
    }

    /// Raises the cluster version to the newest that the members support.
    pub(crate) async fn finalize(&self) -> Result<(), WireError> {
        let response = self.ask_owner_with_retries(&Request::Finalize).await?;
        self.adopt(response).await.map(drop)
    }

    /// The text of a version, or `None` if the cluster does not keep it.
    pub(crate) async fn text(&self, version: u64) -> Result<Option<String>, WireError> {
        let version = PolicySetVersion(version);
        let current = self.current();
        if version == current.version() {
            return Ok(Some(current.active_policies().text));
        }
        match self.ask_owner_with_retries(&Request::Text(version)).await? {
            Response::Text(text) => Ok(text),
            _ => Err(WireError::ResponseLost),
        }
    }

    // The policy file.

    pub fn file_state(&self) -> PolicyFileState {
        self.file.lock().state(&self.current())
    }

    /// If the node follows its file, for how long that has differed from the active policies.
    pub(crate) fn followed_file_differs_ms(&self) -> Option<u64> {
        let mut file = self.file.lock();
        let duration = file.track_difference(&self.current(), clock::mono_now())?;
        Some(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    }

    /// Handles a reload of the file. A change that cannot be applied now is repeated until it is.
    pub async fn on_file_loaded(&self, set: &PolicySet) -> Result<(), StartError> {
        let contents = Ok(ParsedPolicies::from_set(set)?);
        let mut stored_progress = self.stored_progress.lock().await;
        self.reload_file(contents);
        if let Err(error) = self.apply_file(&mut stored_progress).await {
            tracing::warn!(%error, "cannot apply the policy file yet; this node keeps trying");
        }
        self.wait_for_peers(self.current().version()).await;
        Ok(())
    }

    /// Handles a failed reload of the file.
    pub fn on_file_invalid(&self, reason: &str) {
        self.reload_file(Err(reason.into()));
    }

    fn reload_file(&self, contents: FileContents) {
        let active = self.current();
        let mut file = self.file.lock();
        let action = file.on_loaded(contents, LoadReason::Reload, &active);
        log_loaded_file(action, &file.state(&active));
    }

    /// Sends the file's pending change to the owner, if it has one, and stores the progress.
    async fn apply_file(&self, stored: &mut Option<FileProgress>) -> Result<(), RequestError> {
        let active = self.current();
        let pending = self
            .file
            .lock()
            .due_change(&active, clock::mono_now())
            .cloned();
        if let Some(pending) = pending {
            self.send_file_change(&pending).await?;
        }

        let progress = self.file.lock().advance(&self.current());
        if *stored != Some(progress) {
            let written = self.engine.put_meta(FILE_PROGRESS_KEY, &progress.encode());
            written.map_err(|_| WireError::StorageFailed)?;
            *stored = Some(progress);
        }
        Ok(())
    }

    async fn send_file_change(&self, pending: &PendingChange) -> Result<(), RequestError> {
        if !self.peers.is_empty()
            && let Err(reason) = check_length(&pending.change.text)
        {
            self.file.lock().on_refused(&reason);
            log_loaded_file(FileAction::None, &self.file_state());
            return Ok(());
        }

        let version = self.current().version();
        let started_at = clock::mono_now();
        let submitted = self.submit(&pending.change, &pending.policies).await;
        if matches!(
            submitted,
            Err(RequestError::Failed(WireError::ResponseLost))
        ) {
            // If the file has been applied, the next attempt finds no change to record.
            admin_change::record_policy_file_in_doubt();
        }
        let (catalog, outcome) = match submitted? {
            Submitted::Answered(catalog, outcome) => (catalog, outcome),
            Submitted::Refused(reason) => {
                let now = clock::mono_now();
                let hold = Hold {
                    reason: reason.as_str().into(),
                    version,
                    retry_at: now.plus(HOLD_DELAY + now.since(started_at) * HOLD_FACTOR),
                };
                if self.file.lock().on_held(hold) {
                    log_held_file(&reason);
                }
                return Ok(());
            }
        };
        let applied_as = self.file.lock().on_answered(&catalog);
        if outcome == Outcome::Changed {
            log_applied_file(&catalog);
        } else if self.file_state() == PolicyFileState::Differs {
            log_skipped_change(applied_as);
        }
        Ok(())
    }

    // For the controller.

    /// Must be called on the runtime of the peer network.
    pub(crate) fn connect(&self, client: SnapshotClient) {
        self.network.get_or_init(|| (client, Handle::current()));
    }

    pub(crate) fn set_members(&self, others: impl Iterator<Item = NodeId>) {
        self.peers.set_members(others);
        self.update_staleness();
    }

    /// Records what a peer has announced, or with `None` that it has disconnected.
    pub(crate) fn set_peer_revision(&self, peer: NodeId, revision: Option<Revision>) {
        if revision.is_none() {
            self.sent_marks.lock().remove(&peer);
        }
        self.peers.set(peer, revision);
        self.update_staleness();
    }

    /// Tells the engine whether the cluster may have newer policies than this node.
    fn update_staleness(&self) {
        let _guard = self.staleness_lock.lock();
        let version = self.current().version();
        let newer = self
            .peers
            .find(|announced| announced.is_some_and(|revision| revision.policies > version));

        // A node that hears no peer may have missed a change. The exception is the only replica of
        // the catalog's slot, without which nothing can change.
        let local = self.engine.info().node;
        let slot = self.forwarder.map().owner_info(Slot::SYSTEM);
        let is_only_replica = slot.is_some_and(|slot| slot.replicas.as_slice() == [local]);
        let is_cut_off = self.peers.are_all_silent() && !is_only_replica;

        let may_be_stale = version == PolicySetVersion::UNFETCHED || newer.is_some() || is_cut_off;
        self.engine.policies().current().set_stale(may_be_stale);
    }

    /// Resolves once the copy has been replaced, or a policy has been marked. For one waiter.
    pub(crate) async fn changed(&self) {
        tokio::select! {
            biased;
            () = self.copy.changed() => {}
            () = self.engine.resolver().credential_marks_changed() => {}
        }
    }

    pub(crate) fn connected_peers(&self) -> Vec<NodeId> {
        self.peers.connected()
    }

    /// Returns this node's marks, if `peer` may lack any. The caller must [send](Self::send_marks)
    /// them.
    pub(crate) fn take_due_marks(&self, peer: NodeId) -> Option<Arc<CredentialMarks>> {
        let marks = self.engine.resolver().credential_marks();
        if marks.is_empty() || self.engine.versions().active() < ClusterVersion::V3 {
            return None;
        }
        let sent = self.sent_marks.lock().insert(peer, Arc::clone(&marks));
        let is_due = sent.is_none_or(|sent| !Arc::ptr_eq(&sent, &marks));
        is_due.then_some(marks)
    }

    /// If this fails, the marks are due again.
    pub(crate) async fn send_marks(&self, peer: NodeId, marks: &CredentialMarks) {
        let request = Request::AddMarks(marks.clone());
        if let Err(error) = self.ask_peer(peer, &request).await {
            tracing::debug!(%peer, %error, "cannot send the credential marks yet");
            self.sent_marks.lock().remove(&peer);
        }
    }

    /// Makes one attempt at whatever is left to do for the slot and the file. Usually nothing is.
    pub(crate) async fn reconcile(&self) {
        if let Err(error) = self.owner.reconcile().await {
            tracing::debug!(%error, "cannot reconcile the catalog yet");
        }
        self.update_staleness();
        let mut stored_progress = self.stored_progress.lock().await;
        if let Err(error) = self.apply_file(&mut stored_progress).await {
            tracing::debug!(%error, "cannot apply the policy file yet");
        }
        self.file
            .lock()
            .track_difference(&self.current(), clock::mono_now());
    }

    /// Installs the copy of `peer`, if it is newer.
    pub(crate) async fn fetch(&self, peer: NodeId) -> Result<(), WireError> {
        let response = self.ask_peer(peer, &Request::Copy).await;
        let response = response.map_err(|_| WireError::Unavailable)?;
        self.adopt_from(Some(peer), response).await.map(drop)
    }

    /// Has every member keep the reserves of `terms`, and returns what each claims. Returns `None`
    /// unless all have replied.
    pub(crate) async fn survey_claims(
        &self,
        terms: &TermsByPolicy,
    ) -> Option<BTreeMap<NodeId, Claim>> {
        let ask = |node| async move {
            let holding = self.ask_to_hold(node, terms).await?;
            Some((holding.claim, holding.peers))
        };
        let survey = Survey::run(self.engine.info().node, ask).await;
        survey.into_complete()
    }

    /// Answers a peer's encoded request.
    pub(crate) async fn answer(&self, request: &[u8]) -> Vec<u8> {
        let response = match postcard::from_bytes(request) {
            Ok(request) => self.execute(&request).await,
            Err(error) => Err(WireError::Malformed {
                reason: error.to_string(),
            }
            .into()),
        };
        encode(&response)
    }

    /// Holds up every change of the copy, as a slow disk would, until the guard is dropped.
    #[cfg(any(test, feature = "test-util"))]
    pub fn stall(&self) -> parking_lot::MutexGuard<'_, ()> {
        self.copy.stall()
    }

    // Requests.

    async fn execute(&self, request: &Request) -> Result<Response, RequestError> {
        let (catalog, outcome) = match request {
            Request::Copy => (Catalog::clone(&self.current()), Outcome::Unchanged),
            Request::Text(version) => return self.owner.text(*version).await.map(Response::Text),
            Request::SetPolicies(change) => self.owner.set_policies(change).await?,
            Request::SetReplicas(replicas) => self.owner.set_replicas(*replicas).await?,
            Request::Finalize => self.finalize_as_owner().await?,
            Request::Promise(version) => return Ok(Response::Promised(self.promise(*version)?)),
            // New nodes tell from this node's copy whether there is anything to inherit.
            Request::HoldReserves(_) if !self.current().may_have_reserves() => {
                return Err(WireError::Unavailable.into());
            }
            Request::HoldReserves(terms) => return Ok(Response::Holding(self.hold(terms)?)),
            Request::AddMarks(marks) => return self.add_marks(marks.clone()).await,
        };
        Ok(Response::Catalog {
            catalog: catalog.to_raw(),
            outcome,
        })
    }

    async fn add_marks(&self, marks: CredentialMarks) -> Result<Response, RequestError> {
        let engine = Arc::clone(&self.engine);
        let added = spawn_blocking(move || engine.resolver().add_credential_marks(&marks));
        added.await.map_err(|_| WireError::Unavailable)?;
        Ok(Response::Marked)
    }

    async fn finalize_as_owner(&self) -> Result<(Catalog, Outcome), RequestError> {
        // A node that does not serve the catalog's slot may have just joined, and know no members.
        if !self.engine.serves(Slot::SYSTEM) {
            return Err(Obstacle::NoQuorum.into());
        }

        let local = self.engine.info().node;
        let current = self.current().cluster_version();
        let ask = |node, version| self.ask_for_promise(node, version);
        let promised = collect_promises(local, current, ask).await;
        let version = promised.map_err(|error| WireError::CommandRefused {
            reason: error.to_string(),
        })?;
        self.owner.set_cluster_version(version).await
    }

    async fn ask_for_promise(&self, node: NodeId, version: ClusterVersion) -> Option<Promise> {
        if node == self.engine.info().node {
            return self.promise(version).ok();
        }
        match self.ask_peer(node, &Request::Promise(version)).await {
            Ok(Response::Promised(promise)) => Some(promise),
            _ => None,
        }
    }

    fn promise(&self, version: ClusterVersion) -> Result<Promise, WireError> {
        let (client, _) = self.network.get().ok_or(WireError::Unavailable)?;
        let versions = self.engine.versions();
        match versions.promise(version) {
            // A node that is too old replies too. Its versions show that it has not promised.
            Ok(()) | Err(PromiseError::Unsupported(_)) => Ok(Promise {
                versions: versions.range(),
                peers: client.known_nodes(),
            }),
            Err(PromiseError::Storage(_)) => Err(WireError::StorageFailed),
        }
    }

    async fn ask_to_hold(&self, node: NodeId, terms: &TermsByPolicy) -> Option<Box<Holding>> {
        if node == self.engine.info().node {
            return self.hold(terms).ok();
        }
        match self
            .ask_peer(node, &Request::HoldReserves(terms.clone()))
            .await
        {
            Ok(Response::Holding(holding)) => Some(holding),
            _ => None,
        }
    }

    fn hold(&self, terms: &TermsByPolicy) -> Result<Box<Holding>, WireError> {
        let (client, _) = self.network.get().ok_or(WireError::Unavailable)?;
        let escrow = self.engine.escrow();
        let promised = escrow.reserves().promise(terms, self.engine.policies());
        promised.map_err(|_| WireError::StorageFailed)?;
        Ok(Box::new(Holding {
            held: escrow.reserves().held(),
            claim: escrow.claim(),
            peers: client.known_nodes(),
        }))
    }

    /// Makes a new node keep the reserves that a `member` has promised, before it can own a key.
    async fn inherit_reserves(&self, member: Option<NodeId>) -> Result<(), WireError> {
        let member = member.ok_or(WireError::Unavailable)?;
        let holding = self.ask_to_hold(member, &TermsByPolicy::default()).await;
        self.hold(&holding.ok_or(WireError::Unavailable)?.held)
            .map(drop)
    }

    /// Installs the catalog in the owner's response, so that the caller's next read on this node
    /// sees it.
    async fn adopt(&self, response: Response) -> Result<(Arc<Catalog>, Outcome), WireError> {
        let owner = self.forwarder.map().owner(Slot::SYSTEM);
        self.adopt_from(owner, response).await
    }

    async fn adopt_from(
        &self,
        sender: Option<NodeId>,
        response: Response,
    ) -> Result<(Arc<Catalog>, Outcome), WireError> {
        let Response::Catalog {
            catalog: raw,
            outcome,
        } = response
        else {
            return Err(WireError::ResponseLost);
        };
        let current = self.current();
        if raw.head == *current.head() {
            return Ok((current, outcome));
        }
        let catalog = copy::parse(raw).await?;
        if !current.is_fetched() && catalog.may_have_reserves() {
            self.inherit_reserves(sender).await?;
        }
        self.copy.install(&catalog).await?;
        self.update_staleness();
        Ok((Arc::new(catalog), outcome))
    }

    async fn ask_owner_with_retries(&self, request: &Request) -> Result<Response, WireError> {
        with_retries(|| self.ask_owner(request)).await
    }

    async fn ask_owner(&self, request: &Request) -> Result<Response, RequestError> {
        if self.engine.serves(Slot::SYSTEM) {
            return Box::pin(self.execute(request)).await;
        }
        match self.forwarder.map().owner(Slot::SYSTEM) {
            Some(owner) if owner != self.engine.info().node => self.ask_peer(owner, request).await,
            _ => Err(Obstacle::NoQuorum.into()),
        }
    }

    async fn ask_peer(&self, peer: NodeId, request: &Request) -> Result<Response, RequestError> {
        let (client, runtime) = self.network.get().ok_or(Obstacle::OwnerUnreachable(peer))?;
        let exchange = runtime.spawn(exchange(client.clone(), peer, encode(request)));
        exchange.await.map_err(|_| WireError::ResponseLost)?
    }
}

/// What has become of a change of the policies that was not forced.
#[derive(Debug)]
enum Submitted {
    /// The owner has answered with this catalog.
    Answered(Arc<Catalog>, Outcome),
    /// It may orphan overrides or usage, or the owner has refused it. This is the message for the admin.
    Refused(String),
}

/// Repeats an `attempt` that has had no effect, for the [`RETRY_PERIOD`].
async fn with_retries<T, F>(attempt: impl Fn() -> F) -> Result<T, WireError>
where
    F: Future<Output = Result<T, RequestError>>,
{
    let deadline = clock::mono_now().plus(RETRY_PERIOD);
    loop {
        match attempt().await {
            Ok(response) => return Ok(response),
            Err(RequestError::Failed(error)) => return Err(error),
            Err(RequestError::Blocked(obstacle)) if clock::mono_now() >= deadline => {
                let reason = obstacle.to_string();
                return Err(WireError::CatalogUnavailable { reason });
            }
            Err(RequestError::Blocked(_)) => sleep(RETRY_DELAY).await,
        }
    }
}

/// Sends a request once. Any failure after it may have left this node is an unknown outcome.
async fn exchange(
    client: SnapshotClient,
    peer: NodeId,
    request: Vec<u8>,
) -> Result<Response, RequestError> {
    let mut reader = match client.fetch(peer, &SnapshotRequest::Catalog(request)).await {
        Ok(reader) => reader,
        Err(SnapshotStreamError::UnknownAddress { .. } | SnapshotStreamError::Dial(_)) => {
            return Err(Obstacle::OwnerUnreachable(peer).into());
        }
        Err(_) => return Err(WireError::ResponseLost.into()),
    };
    match reader.next().await {
        Ok(Some(SnapshotChunk::Catalog(bytes))) => {
            postcard::from_bytes(bytes).map_err(|_| WireError::ResponseLost)?
        }
        Ok(Some(SnapshotChunk::Rejected(_))) => Err(Obstacle::Busy.into()),
        _ => Err(WireError::ResponseLost.into()),
    }
}

/// Says why a file that was just read does not become active. A file is not reported merely because
/// an admin has changed the policies: it is then out of date, and must not be applied.
fn log_loaded_file(action: FileAction, state: &PolicyFileState) {
    match (state, action) {
        (PolicyFileState::Same | PolicyFileState::Unknown, _)
        | (PolicyFileState::Differs, FileAction::Apply) => {}
        (PolicyFileState::Invalid(reason), FileAction::Apply) => log_held_file(reason),
        (PolicyFileState::Differs, FileAction::None) => tracing::info!(
            "the policy file differs from the active policies, which stay because the file has \
             not changed"
        ),
        (PolicyFileState::Differs, FileAction::IgnoreChange) => tracing::warn!(
            "the policy file was edited, but this node does not follow it, so the edit has no \
             effect; see what it would change with `ratelimitctl policy diff FILE`, and activate \
             it with `policy apply FILE`"
        ),
        (PolicyFileState::Invalid(error), _) => tracing::error!(
            %error,
            "the policy file is invalid; the stored policies stay active until it is fixed"
        ),
    }
}

fn log_held_file(reason: &str) {
    tracing::error!(
        %reason,
        "the policy file was refused; the stored policies stay active, and this node keeps trying"
    );
}

/// Says why the owner has not applied a change of this node's file.
fn log_skipped_change(applied_as: Option<PolicySetVersion>) {
    if let Some(version) = applied_as {
        // This is routine while a change reaches the nodes' files one by one.
        tracing::info!(
            applied_as = version.0,
            "the policy file differs from the active policies, which stay because its change was \
             applied before and has been replaced since; see `ratelimitctl policy history`"
        );
    } else {
        tracing::warn!(
            "the policy file differs from the active policies, which stay because both changed \
             while this node was down; compare them with `ratelimitctl policy diff FILE`"
        );
    }
}

/// Reports that this node's file has become the active version of `catalog`.
fn log_applied_file(catalog: &Catalog) {
    let Some(replaced) = catalog.head().versions().nth(1) else {
        return;
    };
    admin_change::record_policy_file(replaced.version.0, catalog.version().0);

    if replaced.file().is_none() {
        tracing::warn!(
            replaced = replaced.version.0,
            policy_version = catalog.version().0,
            "the policy file replaced the active policies; add changes made with `policy apply` to \
             the file as well"
        );
    }
}
