//! Finds the overrides, the blocks and the usage that a change of the policies would leave without
//! effect.
//!
//! Sans-IO: the caller sends the listing requests, and passes in their responses.

mod envoy;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use ratelimit_core::policy::address::Ipv6Prefix;
use ratelimit_core::policy::{OverrideEntry, OverrideLimits, PolicySet};
use ratelimit_core::protocol::client::ResponseBody;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::listing::{ListEntry, ListFilter, ListRequest, OverrideFilter};

use crate::policy::long_limits::long_limits;

/// A refusal describes this many causes. The rest are counted.
const MAX_DESCRIBED: usize = 3;

/// A part of a change that orphans overrides or usage, if there are any.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum OrphanCause {
    /// `ipv6_prefix` changes, so every IPv6 client gets another key.
    Ipv6Prefix { old: u8, new: u8 },
    /// This policy is removed or renamed.
    Policy(String),
    /// A tier is removed or renamed.
    Tier { policy: String, tier: String },
    /// An Envoy rule builds other keys under this policy.
    EnvoyKey(String),
    /// An Envoy rule is pointed from this policy to another.
    EnvoyPolicy(String),
}

impl OrphanCause {
    /// The policy whose overrides are affected, or `None` for all.
    fn policy(&self) -> Option<&str> {
        match self {
            Self::Ipv6Prefix { .. } => None,
            Self::Policy(policy)
            | Self::Tier { policy, .. }
            | Self::EnvoyKey(policy)
            | Self::EnvoyPolicy(policy) => Some(policy),
        }
    }

    /// The policy whose keys start afresh. A key that only loses its tier inherits its usage.
    fn policy_with_lost_usage(&self) -> Option<&str> {
        self.policy().filter(|_| !matches!(self, Self::Tier { .. }))
    }

    fn describe(&self, loss: Loss) -> String {
        let count = loss.overrides;
        let overrides = if count == 1 {
            "1 override or block".to_owned()
        } else {
            format!("{count} overrides or blocks")
        };
        let (change, bound) = match self {
            Self::Ipv6Prefix { old, new } => {
                return format!(
                    "`ipv6_prefix` changes from {old} to {new}, so every IPv6 client would get a \
                     fresh budget, and {overrides} would stop applying"
                );
            }
            Self::Tier { policy, tier } => {
                return format!(
                    "tier `{tier}` of policy `{policy}` is missing, so {count} override{} would \
                     stop applying",
                    if count == 1 { "" } else { "s" }
                );
            }
            Self::Policy(policy) => (format!("policy `{policy}` is missing"), ""),
            Self::EnvoyKey(policy) => (
                format!("an Envoy rule builds other keys for policy `{policy}`"),
                "up to ",
            ),
            Self::EnvoyPolicy(policy) => (
                format!("an Envoy rule has another policy instead of `{policy}`"),
                "up to ",
            ),
        };

        let mut effects = Vec::new();
        if count > 0 {
            effects.push(format!("{bound}{overrides} would stop applying"));
        }
        if loss.has_usage {
            effects
                .push("keys would start again from zero under a limit of a day or more".to_owned());
        }
        format!("{change}, so {}", effects.join(", and "))
    }
}

/// What one cause leaves without effect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Loss {
    overrides: u64,
    /// Whether any key has usage under a limit of a day or more. Shorter limits soon heal.
    has_usage: bool,
}

/// The search for the overrides, and then for the usage, that one change would orphan.
///
/// Only what an admin has set counts. Pauses, and blocks by `block_for`, end by themselves.
#[derive(Debug)]
pub struct OrphanSearch {
    /// What has been found for each cause.
    losses: BTreeMap<OrphanCause, Loss>,
    /// The policies whose usage has yet to be searched.
    unsearched: BTreeSet<String>,
    old_prefix: Ipv6Prefix,
    new_prefix: Ipv6Prefix,
}

impl OrphanSearch {
    pub fn new(old: &PolicySet, new: &PolicySet) -> Self {
        let mut causes = Vec::new();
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

        let mut losses = BTreeMap::<_, Loss>::new();
        let causes = causes.into_iter().map(|cause| (cause, 0));
        for (cause, file_overrides) in causes.chain(envoy::changed_rules(old, new)) {
            let loss = losses.entry(cause).or_default();
            loss.overrides = loss.overrides.max(file_overrides);
        }
        let has_long_limit = |name: &&str| {
            let policy = old.policies.get(*name);
            policy.is_some_and(|policy| long_limits(policy).next().is_some())
        };
        let affected = losses
            .keys()
            .filter_map(OrphanCause::policy_with_lost_usage);
        Self {
            unsearched: affected.filter(has_long_limit).map(str::to_owned).collect(),
            losses,
            old_prefix: old.ipv6_prefix,
            new_prefix: new.ipv6_prefix,
        }
    }

    /// Lets policies be removed, and usage be lost, as suits a node for development or tests.
    pub fn ignore_removals(&mut self) {
        self.losses
            .retain(|cause, _| !matches!(cause, OrphanCause::Policy(_)));
        self.unsearched.clear();
    }

    /// The request for the first page, or `None` if the change cannot affect any override.
    pub fn first_request(&self) -> Option<ListRequest> {
        let mut policies = self.losses.keys().map(OrphanCause::policy);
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
            match (entry, &request.filter) {
                (ListEntry::Override(entry), _) if !entry.value.automatic => self.count(entry),
                (ListEntry::Usage(_), ListFilter::LongUsage { policy }) => self.note_usage(policy),
                _ => {}
            }
        }

        let filter = match next {
            Some(_) => Some(request.filter),
            None => self
                .unsearched
                .pop_first()
                .map(|policy| ListFilter::LongUsage { policy }),
        };
        Ok(filter.map(|filter| ListRequest {
            filter,
            cursor: next,
        }))
    }

    fn note_usage(&mut self, policy: &str) {
        for (cause, loss) in &mut self.losses {
            loss.has_usage |= cause.policy_with_lost_usage() == Some(policy);
        }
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
        causes.push(OrphanCause::EnvoyKey(policy.clone()));
        causes.push(OrphanCause::EnvoyPolicy(policy));

        for cause in causes {
            if let Some(loss) = self.losses.get_mut(&cause) {
                loss.overrides += 1;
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
        let mut causes = Vec::from_iter(self.losses);
        causes.retain(|(cause, loss)| {
            *loss != Loss::default() || matches!(cause, OrphanCause::Ipv6Prefix { .. })
        });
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

/// Why a change has to be forced: at least one cause, with what it leaves without effect.
#[derive(Debug)]
pub struct Orphans(Vec<(OrphanCause, Loss)>);

impl Orphans {
    /// The first cause that affects overrides, if any does.
    pub fn cause_with_overrides(&self) -> Option<&OrphanCause> {
        let (cause, _) = self.0.iter().find(|(_, loss)| loss.overrides > 0)?;
        Some(cause)
    }

    /// Whether keys would lose their usage under a limit of a day or more.
    pub fn has_usage(&self) -> bool {
        self.0.iter().any(|(_, loss)| loss.has_usage)
    }
}

impl fmt::Display for Orphans {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (described, others) = self.0.split_at(self.0.len().min(MAX_DESCRIBED));
        let mut parts: Vec<_> = described
            .iter()
            .map(|(cause, loss)| cause.describe(*loss))
            .collect();
        if !others.is_empty() {
            parts.push(format!("and {} other changes", others.len()));
        }
        f.write_str(&parts.join("; "))
    }
}
