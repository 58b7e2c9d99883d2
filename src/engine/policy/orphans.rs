//! Counts the overrides and blocks that a change of the policies would leave without effect.
//! Sans-IO: the caller sends the listing requests, and passes in their responses.

use std::collections::BTreeMap;
use std::fmt;

use ratelimit_core::policy::address::Ipv6Prefix;
use ratelimit_core::policy::descriptors::RuleAction;
use ratelimit_core::policy::{OverrideEntry, OverrideLimits, PolicySet};
use ratelimit_core::protocol::client::ResponseBody;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::listing::{ListEntry, ListFilter, ListRequest, OverrideFilter};

/// A refusal describes this many causes. The rest are counted.
const MAX_DESCRIBED: usize = 3;

/// A part of a change that orphans overrides, if there are any.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum OrphanCause {
    /// `ipv6_prefix` changes, so every IPv6 client gets another key.
    Ipv6Prefix { old: u8, new: u8 },
    /// This policy is removed or renamed.
    Policy(String),
    /// A tier is removed or renamed.
    Tier { policy: String, tier: String },
    /// An Envoy rule gets another template for its keys under this policy.
    EnvoyKey(String),
}

impl OrphanCause {
    /// The policy whose overrides are affected, or `None` for all.
    fn policy(&self) -> Option<&str> {
        match self {
            Self::Ipv6Prefix { .. } => None,
            Self::Policy(policy) | Self::Tier { policy, .. } | Self::EnvoyKey(policy) => {
                Some(policy)
            }
        }
    }

    fn describe(&self, count: u64) -> String {
        let overrides = if count == 1 {
            "1 override or block".to_owned()
        } else {
            format!("{count} overrides or blocks")
        };
        match self {
            Self::Ipv6Prefix { old, new } => format!(
                "`ipv6_prefix` changes from {old} to {new}, so every IPv6 client would get a fresh \
                 budget, and {overrides} would stop applying"
            ),
            Self::Policy(policy) => {
                format!("policy `{policy}` is missing, so {overrides} would stop applying")
            }
            Self::Tier { policy, tier } => format!(
                "tier `{tier}` of policy `{policy}` is missing, so {count} override{} would stop \
                 applying",
                if count == 1 { "" } else { "s" }
            ),
            Self::EnvoyKey(policy) => format!(
                "an Envoy rule has another `key` for policy `{policy}`, so up to {overrides} would \
                 stop applying"
            ),
        }
    }
}

/// The search for the overrides that one change would orphan.
///
/// Only what an admin has set counts. Pauses, and blocks by `block_for`, end by themselves.
#[derive(Debug)]
pub struct OrphanSearch {
    /// The overrides that have been found for each cause.
    counts: BTreeMap<OrphanCause, u64>,
    old_prefix: Ipv6Prefix,
    new_prefix: Ipv6Prefix,
}

impl OrphanSearch {
    pub fn new(old: &PolicySet, new: &PolicySet) -> Self {
        let mut causes = changed_envoy_keys(old, new);
        if old.ipv6_prefix != new.ipv6_prefix {
            causes.push(prefix_change(old.ipv6_prefix, new.ipv6_prefix));
        }
        for (name, before) in &old.policies {
            let Some(after) = new.policies.get(name) else {
                causes.push(OrphanCause::Policy(name.clone()));
                continue;
            };
            let tiers = before.tiers.keys();
            for tier in tiers.filter(|&tier| !after.tiers.contains_key(tier)) {
                let policy = name.clone();
                let tier = tier.clone();
                causes.push(OrphanCause::Tier { policy, tier });
            }
        }
        Self {
            counts: causes.into_iter().map(|cause| (cause, 0)).collect(),
            old_prefix: old.ipv6_prefix,
            new_prefix: new.ipv6_prefix,
        }
    }

    /// The request for the first page, or `None` if the change cannot affect any override.
    pub fn first_request(&self) -> Option<ListRequest> {
        let mut policies = self.counts.keys().map(OrphanCause::policy);
        let first = policies.next()?;
        let is_only_policy = policies.all(|policy| policy == first);
        let filter = OverrideFilter {
            policy: first.filter(|_| is_only_policy).map(str::to_owned),
            layer: None,
        };
        Some(ListRequest {
            filter: ListFilter::Overrides(filter),
            cursor: None,
        })
    }

    /// Counts the `response` to `request`, and returns the request for the next page, if any.
    pub fn on_page(
        &mut self,
        request: ListRequest,
        response: ResponseBody,
    ) -> Result<Option<ListRequest>, WireError> {
        let ResponseBody::Page { entries, next } = response.into_result()? else {
            return Err(WireError::ResponseLost);
        };
        for entry in entries {
            if let ListEntry::Override(entry) = entry
                && !entry.value.automatic
            {
                self.count(entry);
            }
        }
        Ok(next.map(|cursor| ListRequest {
            cursor: Some(cursor),
            ..request
        }))
    }

    /// Counts `entry` for the first cause that affects it.
    fn count(&mut self, entry: OverrideEntry) {
        let OverrideEntry {
            policy, key, value, ..
        } = entry;
        let mut causes = Vec::new();
        if self.is_regrouped(&key) {
            causes.push(prefix_change(self.old_prefix, self.new_prefix));
        }
        causes.push(OrphanCause::Policy(policy.clone()));
        if let Some(OverrideLimits::Tier(tier)) = value.limits {
            let policy = policy.clone();
            causes.push(OrphanCause::Tier { policy, tier });
        }
        causes.push(OrphanCause::EnvoyKey(policy));

        for cause in causes {
            if let Some(count) = self.counts.get_mut(&cause) {
                *count += 1;
                return;
            }
        }
    }

    /// Whether the addresses that are counted under `key` get other keys with the new prefix. The
    /// key may also have a network inside it, as Envoy's `/login|2001:db8::/64` has.
    fn is_regrouped(&self, key: &str) -> bool {
        let address = key.split_once('/').map_or(key, |(address, _)| address);
        let is_network = self.old_prefix.group(address) == key;
        (is_network && self.new_prefix.group(address) != key)
            || key.contains(&format!("::/{}", self.old_prefix))
    }

    /// Fails if an admin has to force the change. Call it after the last page.
    ///
    /// A new `ipv6_prefix` fails even without overrides, because it lets keys exceed their limits.
    pub fn finish(self) -> Result<(), Orphans> {
        let mut causes = Vec::from_iter(self.counts);
        causes
            .retain(|(cause, count)| *count > 0 || matches!(cause, OrphanCause::Ipv6Prefix { .. }));
        if causes.is_empty() {
            Ok(())
        } else {
            Err(Orphans(causes))
        }
    }
}

const fn prefix_change(old: Ipv6Prefix, new: Ipv6Prefix) -> OrphanCause {
    OrphanCause::Ipv6Prefix {
        old: old.bits(),
        new: new.bits(),
    }
}

/// Finds the rules that match the same descriptors and name the same policy, but build other keys.
fn changed_envoy_keys(old: &PolicySet, new: &PolicySet) -> Vec<OrphanCause> {
    let templates = |set: &PolicySet| {
        let mut templates = BTreeMap::new();
        for (domain, rules) in set.descriptors.domains() {
            for rule in rules.rules() {
                if let RuleAction::Limit { policy, key } = &rule.action {
                    let rule = (policy.clone(), domain.to_owned(), rule.entries.clone());
                    templates.insert(rule, key.clone());
                }
            }
        }
        templates
    };
    let after = templates(new);
    templates(old)
        .into_iter()
        .filter(|(rule, before)| after.get(rule).is_some_and(|after| after != before))
        .map(|((policy, ..), _)| OrphanCause::EnvoyKey(policy))
        .collect()
}

/// Why a change has to be forced: at least one cause, with the number of its overrides.
#[derive(Debug)]
pub struct Orphans(Vec<(OrphanCause, u64)>);

impl Orphans {
    pub fn first_cause(&self) -> &OrphanCause {
        &self.0[0].0
    }
}

impl fmt::Display for Orphans {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (described, others) = self.0.split_at(self.0.len().min(MAX_DESCRIBED));
        let mut parts: Vec<_> = described
            .iter()
            .map(|(cause, count)| cause.describe(*count))
            .collect();
        let more: u64 = others.iter().map(|(_, count)| count).sum();
        if more > 0 {
            parts.push(format!("other changes affect {more} more"));
        }
        f.write_str(&parts.join("; "))
    }
}
