//! Builds one page of a listing of overrides or usage, from all slots that this node serves.
//!
//! A slot is either read completely, up to where the page ends, or stays in the cursor. So an
//! outage can end a listing with an error, but never makes it shorter.

use std::collections::BTreeSet;
use std::sync::Arc;

use ratelimit_algorithm::KeyName;
use ratelimit_core::policy::Limits;
use ratelimit_core::policy::address::Ipv6Prefix;
use ratelimit_core::policy::{OverrideEntry, OverrideLayer};
use ratelimit_core::protocol::client::{MAX_BATCH_SIZE, ResponseBody, WireUsage};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::listing::{
    ListEntry, ListFilter, ListRequest, OverrideFilter, UsageFilter, WireUsageEntry, cursor_at,
    highest_share,
};
use ratelimit_core::types::{Slot, StateId, policy_tag};

use crate::error::lost_overrides_hint;
use crate::policy::registry::{ActivePolicy, PolicyRegistry, PolicySnapshot};
use crate::policy::resolver::Resolver;
use crate::request::key_access::{KeyAccess, NotExecuted};
use crate::request::long_usage;
use crate::response::CommitBarrier;
use crate::state::state_store::StateStore;
use crate::table::{IdRange, IndexQuery, KeyCopy, Property, RowStore as _, SlotReader};

/// A page ends at this size, so that it fits in a frame with its last key and its cursor.
const MAX_PAGE_BYTES: usize = 48 << 10;

/// A page ends after this many keys or reads of the store, even if the filter has selected nothing.
/// They bound the time that it takes.
const MAX_VISITS: usize = 8192;
const MAX_READS: usize = 1024;

/// Answers one [`ListRequest`].
#[derive(Debug)]
pub(crate) struct Listing<'a> {
    states: &'a StateStore,
    keys: &'a KeyAccess,
    registry: &'a PolicyRegistry,
    policies: Arc<PolicySnapshot>,
    ipv6_prefix: Ipv6Prefix,
    request: &'a ListRequest,
    query: IndexQuery,
}

/// A page under construction, and the work that it has taken.
#[derive(Debug, Default)]
struct PartialPage {
    entries: Vec<ListEntry>,
    /// One for each replicated slot that was read.
    barriers: Vec<CommitBarrier>,
    bytes: usize,
    visits: usize,
    reads: usize,
}

impl PartialPage {
    fn push(&mut self, entry: ListEntry) {
        self.bytes += postcard::to_vec(&entry).map_or(0, |encoded| encoded.len());
        self.entries.push(entry);
    }

    /// A key's layers are never split over pages, so there must be room for all of them.
    fn is_full(&self) -> bool {
        self.entries.len() + OverrideLayer::ALL.len() > MAX_BATCH_SIZE
            || self.bytes >= MAX_PAGE_BYTES
            || self.visits >= MAX_VISITS
            || self.reads >= MAX_READS
    }
}

impl<'a> Listing<'a> {
    pub(crate) fn new(
        states: &'a StateStore,
        keys: &'a KeyAccess,
        resolver: &'a Resolver,
        request: &'a ListRequest,
    ) -> Self {
        let registry = resolver.policies();
        let (policy, properties) = match &request.filter {
            ListFilter::Overrides(OverrideFilter { policy, layer }) => {
                let layers = OverrideLayer::ALL.into_iter();
                let selected = layers.filter(|&other| layer.is_none_or(|layer| layer == other));
                (policy.as_ref(), selected.map(Property::Layer).collect())
            }
            ListFilter::DenialBlocks { policy } => {
                (Some(policy), vec![Property::Layer(OverrideLayer::Block)])
            }
            ListFilter::Usage(filter) => {
                let named = vec![Property::Text, Property::Address, Property::Hash];
                (Some(&filter.policy), named)
            }
            ListFilter::LongUsage { policy } => (Some(policy), Vec::new()),
        };
        let query = IndexQuery {
            properties,
            policy_tag: policy.map(|name| policy_tag(registry.hasher().policy(name))),
        };
        Self {
            states,
            keys,
            registry,
            policies: Arc::clone(&registry.current()),
            ipv6_prefix: resolver.ipv6_prefix(),
            request,
            query,
        }
    }

    /// Returns the page, and the commits that must be durable before it is sent. Blocks.
    pub(crate) fn page(&self) -> Result<(ResponseBody, Vec<CommitBarrier>), NotExecuted> {
        self.validate()?;
        if let ListFilter::LongUsage { policy } = &self.request.filter {
            let policy = self.policies.named(policy)?;
            let page = long_usage::page(self.states, self.keys, policy, self.request)?;
            return Ok((page, Vec::new()));
        }
        let later_slots = self.request.later_slots();

        let mut page = PartialPage::default();
        let mut ended_at = self.read_slot(self.request.position(), &mut page)?;
        let mut left = later_slots.clone();
        for slot in later_slots.iter() {
            if ended_at.is_some() {
                break;
            }
            let entry_count = page.entries.len();
            match self.read_slot(StateId::first_in_slot(slot), &mut page) {
                Ok(position) => {
                    ended_at = position;
                    left.remove(slot);
                }
                // The slot has another owner, which a later request will ask.
                Err(NotExecuted::Deferred) => page.entries.truncate(entry_count),
                Err(rejected) => return Err(rejected),
            }
        }

        let position = ended_at.or_else(|| left.iter().next().map(StateId::first_in_slot));
        let response = ResponseBody::Page {
            entries: page.entries,
            next: position.map(|position| cursor_at(position, &left)),
        };
        Ok((response, page.barriers))
    }

    fn validate(&self) -> Result<(), WireError> {
        self.request.filter.validate()?;
        if let ListFilter::DenialBlocks { policy } = &self.request.filter {
            self.policies.named(policy)?;
        }
        if let ListFilter::Usage(UsageFilter { policy, .. }) = &self.request.filter
            && !self.policies.named(policy)?.policy.store_keys
        {
            let reason = format!(
                "policy `{policy}` stores only hashes of its keys, so they cannot be listed; add \
                 `store_keys = true` to it in limits.toml"
            );
            return Err(WireError::InvalidArgument { reason });
        }
        Ok(())
    }

    /// Adds the keys from `first` to the end of its slot. If the page fills up before that, returns
    /// where to continue.
    fn read_slot(
        &self,
        first: StateId,
        page: &mut PartialPage,
    ) -> Result<Option<StateId>, NotExecuted> {
        let slot = first.slot();
        let table = self.states.table();
        self.keys.check_slot_available(slot)?;
        let reader = SlotReader::open(table, &self.query, slot, self.states.now())
            .ok_or(NotExecuted::Deferred)?;

        if table.quarantines().has_lost_overrides(slot) {
            let reason = format!(
                "slot {slot} may have lost overrides, so the list could be incomplete; \
                 {}",
                lost_overrides_hint()
            );
            return Err(WireError::CommandRefused { reason }.into());
        }
        if let ListFilter::Usage(filter) = &self.request.filter {
            reader.require_complete(&self.policies.named(&filter.policy)?.policy)?;
        }

        let ended_at = self.read_keys(&reader, first, page);
        // The slot is about to be replaced with a good copy, which can then be read.
        if self.states.damaged().contains(slot) {
            return Err(NotExecuted::Deferred);
        }
        if let Some(commit) = reader.confirm()? {
            page.barriers
                .push(CommitBarrier::confirmation(commit, slot));
        }
        ended_at
    }

    fn read_keys(
        &self,
        reader: &SlotReader<'_>,
        first: StateId,
        page: &mut PartialPage,
    ) -> Result<Option<StateId>, NotExecuted> {
        let slot = first.slot();
        for (range, candidates) in reader.candidates(first) {
            if page.is_full() {
                return Ok(Some(first.max(*range.ids(slot).start())));
            }
            let mut ids = candidates.in_memory;
            if candidates.has_evicted {
                page.reads += 1;
                ids.extend(stored_ids(self.states, reader, slot, range)?);
            }

            for &id in ids.range(first..) {
                if page.is_full() {
                    return Ok(Some(id));
                }
                page.visits += 1;
                let read_row = || {
                    page.reads += 1;
                    self.states.row(id).map_err(|_| WireError::StorageFailed)
                };
                if let Some(key) = reader.copy(id, read_row)? {
                    self.add_key(reader, &key, page)?;
                }
            }
        }
        Ok(None)
    }

    /// Adds what the filter selects of one key. That includes comparing the names of policies,
    /// because two can have the same tag.
    fn add_key(
        &self,
        reader: &SlotReader<'_>,
        key: &KeyCopy,
        page: &mut PartialPage,
    ) -> Result<(), NotExecuted> {
        match &self.request.filter {
            ListFilter::Overrides(filter) => {
                for mut entry in self.overrides_of(key) {
                    if selects_override(filter, &entry) {
                        self.spell_out_former_network(&mut entry.key);
                        self.registry.conceal(&entry.policy, &mut entry.key);
                        page.push(ListEntry::Override(entry));
                    }
                }
            }
            ListFilter::DenialBlocks { policy } => {
                if let Some(name) = key.state.name().filter(|name| name.policy == *policy)
                    && let Some(block) = key.state.layers().denial_block(key.at)
                {
                    let mut entry = name.entry(block, key.at);
                    self.registry.conceal(&entry.policy, &mut entry.key);
                    page.push(ListEntry::Override(entry));
                }
            }
            ListFilter::Usage(filter) => {
                let Some(name) = key.state.name().filter(|name| name.policy == filter.policy)
                else {
                    return Ok(());
                };
                let active = self.policies.named(&filter.policy)?;
                let policy = &active.policy;
                // Under any other policy, an end user could end the listing with a key that looks
                // like a hash.
                if name.is_hash() && policy.secret_keys == Some(true) {
                    active.require_limits_by_hash()?;
                }
                let file_limits = self.file_limits(active, name, key);
                let (tier, usage) = reader.usage(key, policy, file_limits)?;
                let limits: Vec<_> = usage.into_iter().map(WireUsage::from).collect();
                let has_limit_of = |kind| limits.iter().any(|usage| usage.kind == kind);
                let share = highest_share(filter, &limits);
                if filter.kind.is_none_or(has_limit_of) && share >= filter.min_share {
                    let layers = key.state.layers();
                    let block = layers.describe_block(policy, file_limits, key.at);
                    let mut key = name.key.clone();
                    self.registry.conceal(&name.policy, &mut key);
                    let entry = WireUsageEntry {
                        key,
                        tier,
                        limits,
                        block,
                    };
                    page.push(ListEntry::Usage(entry));
                }
            }
            ListFilter::LongUsage { .. } => {}
        }
        Ok(())
    }

    /// The limits that the policy file has for a key, which may be stored by its hash.
    ///
    /// A hash does not say whether its key has a prefix, but the key's counters may. For example, a
    /// key that counts by the day is not under the policy's own `100/s`, which would show no usage.
    fn file_limits<'p>(
        &self,
        active: &'p ActivePolicy,
        name: &KeyName,
        key: &KeyCopy,
    ) -> &'p Limits {
        let Ok(hash) = self.registry.hasher().parse(&name.key) else {
            return active.limits_for(&name.key);
        };
        let own = active.limits_for_hash(hash);
        if active.exact_key(hash).is_some() || !own.is_counted() || key.state.has_counters_for(own)
        {
            return own;
        }
        let mut of_prefixes = active.policy.prefixes.values();
        let in_use = of_prefixes.find(|it| it.is_counted() && key.state.has_counters_for(it));
        in_use.unwrap_or(own)
    }

    /// Appends `/128` to an address that was a key of its own under an earlier `ipv6_prefix`. The
    /// bare address now stands for a wider network, whose override it would delete.
    fn spell_out_former_network(&self, key: &mut String) {
        if !key.contains('/') && self.ipv6_prefix.group(key) != *key {
            key.push_str("/128");
        }
    }

    /// The key's overrides that are in force, from the top layer down.
    fn overrides_of(&self, key: &KeyCopy) -> Vec<OverrideEntry> {
        let Some(name) = key.state.name() else {
            return Vec::new();
        };
        let layers = key.state.layers();
        let Ok(active) = self.policies.named(&name.policy) else {
            // Only what an admin has set outlives its policy.
            let by_admin = layers.all(key.at).filter(|value| !value.automatic);
            return by_admin.map(|value| name.entry(value, key.at)).collect();
        };
        let file_limits = self.file_limits(active, name, key);
        let layers = layers.in_force(&active.policy, file_limits, key.at);
        layers
            .all(key.at)
            .map(|value| name.entry(value, key.at))
            .collect()
    }
}

/// Returns the ids of the selected rows in a range.
pub(crate) fn stored_ids(
    states: &StateStore,
    reader: &SlotReader<'_>,
    slot: Slot,
    range: IdRange,
) -> Result<BTreeSet<StateId>, WireError> {
    let rows = states
        .rows_in(&range.ids(slot))
        .map_err(|_| WireError::StorageFailed)?;
    let selected = rows.iter().filter(|(id, row)| reader.selects_row(*id, row));
    let ids: BTreeSet<_> = selected.map(|(id, _)| *id).collect();
    if ids.is_empty() {
        reader.forget_range(range);
    }
    Ok(ids)
}

fn selects_override(filter: &OverrideFilter, entry: &OverrideEntry) -> bool {
    filter
        .policy
        .as_ref()
        .is_none_or(|name| *name == entry.policy)
        && filter
            .layer
            .is_none_or(|layer| layer == entry.value.layer())
}
