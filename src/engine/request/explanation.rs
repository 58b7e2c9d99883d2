//! Explains a key: see [`KeyExplanation`].

use ratelimit_core::policy::{FileOverride, OverrideEntry, OverrideLayer, Policy, other_keys};
use ratelimit_core::protocol::client::{PolicyKey, WireDecision};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::explanation::KeyExplanation;

use crate::policy::registry::ActivePolicy;
use crate::policy::resolver::Resolver;
use crate::request::check::{Checker, OnEvicted, ResolvedCheck};
use crate::request::key_access::{KeyAccess, NotExecuted};
use crate::response::CheckMode;
use crate::table::{CheckOutcome, KeyUsage, LockedKey, NoVerdict, UpdateError, key};

/// Reads all that is known about the key of `target`, under one lock.
///
/// It does not fail if only the counts are unavailable, as in a quarantine. An admin can then still
/// see and change the key's overrides.
pub(crate) fn explain(
    resolver: &Resolver,
    keys: &KeyAccess,
    checker: &Checker,
    target: &PolicyKey<'_>,
    on_evicted: OnEvicted,
) -> Result<KeyExplanation, NotExecuted> {
    let active = &*resolver.find_policy(&target.plain_policy())?;
    let policy = &active.policy;
    let mut query = resolver.query_ignoring_limits(active, target)?;
    query.cost = 1;

    let (overrides, counts) = keys.with_loaded_key(query, on_evicted, |key| {
        let overrides = key::override_entries(key)?;
        let needs_file_limits = limits_from(policy, &overrides).is_none();
        if target.is_by_hash()
            && needs_file_limits
            && let Err(error) = active.require_limits_by_hash()
        {
            return Ok((overrides, Err(error)));
        }
        Ok((overrides, Ok(Counts::read(key)?)))
    })?;
    let check = ResolvedCheck {
        query,
        policy: active,
    };
    let (usage, next_check) = match counts {
        Ok(counts) => (counts.usage.clone(), counts.decide(checker, &check)),
        Err(error) => (None, Err(error)),
    };

    let hash = resolver.key_hash(target)?;
    let key = query.name.shown_key().into_owned();
    let is_secret = query.name.hash.is_some();
    let lacks_tier = |entry: &&OverrideEntry| policy.override_limits(&entry.value).is_err();
    let with_missing_tier = overrides.iter().filter(lacks_tier);
    let file_override = file_override(resolver, active, target)?;
    Ok(KeyExplanation {
        key_hash: resolver.policies().hasher().show(hash).to_string(),
        looks_like: other_keys(target.key, is_secret, resolver.ipv6_prefix()),
        missing_tiers: with_missing_tier.map(|entry| entry.value.layer()).collect(),
        limits_from: limits_from(policy, &overrides),
        file_override,
        usage: usage.map(Into::into),
        key,
        overrides,
        next_check,
    })
}

/// The topmost layer beneath the block that has limits, or a tier that exists.
fn limits_from(policy: &Policy, overrides: &[OverrideEntry]) -> Option<OverrideLayer> {
    let values = overrides.iter().map(|entry| &entry.value);
    let mut beneath_block = values.filter(|value| !value.is_block());
    let source =
        beneath_block.find(|value| matches!(policy.override_limits(value), Ok(Some(_))))?;
    Some(source.layer())
}

fn file_override(
    resolver: &Resolver,
    active: &ActivePolicy,
    target: &PolicyKey<'_>,
) -> Result<Option<FileOverride>, WireError> {
    let grouped = resolver.ipv6_prefix().group(target.key);
    let text = if target.is_by_hash() {
        active.exact_key(resolver.key_hash(target)?)
    } else {
        Some(&*grouped)
    };
    Ok(text.and_then(|text| active.policy.matching_file_override(text)))
}

/// What the key's counts say.
struct Counts {
    /// `None` if they are unavailable.
    usage: Option<KeyUsage>,
    outcome: CheckOutcome,
    wait_beneath_block_ms: u64,
}

impl Counts {
    fn read(key: &mut LockedKey<'_>) -> Result<Self, UpdateError> {
        let usage = key::usage(key).ok();
        let wait_beneath_block_ms = match usage {
            Some(_) => key::wait_beneath_block_ms(key)?,
            None => 0,
        };
        Ok(Self {
            usage,
            outcome: key::peek(key),
            wait_beneath_block_ms,
        })
    }

    fn decide(
        self,
        checker: &Checker,
        check: &ResolvedCheck<'_>,
    ) -> Result<WireDecision, WireError> {
        // Applying the policy's `on_failure` would count a degraded check.
        if let Err(NoVerdict::Unavailable(cause)) = self.outcome {
            return Err(NotExecuted::from(cause).into());
        }
        let context = checker.context(CheckMode::Peek, OnEvicted::Defer);
        let pending = checker.decide_from_outcome(check, &context, self.outcome);
        let mut decision = pending.ok_or(WireError::Unavailable)?.decision?;

        // A denied caller is told only when its block ends, but its limit may be full for longer.
        if decision.is_blocked() && !check.policy.policy.shadow {
            decision.retry_after_ms = decision.retry_after_ms.max(self.wait_beneath_block_ms);
        }
        Ok(decision)
    }
}
