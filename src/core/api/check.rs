//! The description of a single check, and its validation.

use std::fmt;

use super::error::Error;
use crate::policy::{Limits, MAX_POLICY_NAME_BYTES, is_policy_name};
use crate::protocol::client::{CheckRequest, Namespace, PolicyKey, PolicyRef};
use crate::protocol::error::WireError;
use crate::types::validate_key;

/// A request for permits: a policy, a key and a cost.
///
/// `(policy, key)` and `(policy, key, cost)` tuples convert into a `Check`. The `Debug` output
/// omits the key, which may be personal data.
#[derive(Clone, PartialEq, Eq)]
pub struct Check<'a> {
    policy: &'a str,
    key: &'a str,
    cost: u64,
    limits: Option<Limits>,
    is_refundable: bool,
    is_credential: bool,
}

impl<'a> Check<'a> {
    /// Creates a check of `key` under `policy` with a cost of 1.
    pub const fn new(policy: &'a str, key: &'a str) -> Self {
        Self {
            policy,
            key,
            cost: 1,
            limits: None,
            is_refundable: false,
            is_credential: false,
        }
    }

    /// Sets the number of permits requested. A cost of 0 counts nothing.
    #[must_use]
    pub const fn cost(mut self, cost: u64) -> Self {
        self.cost = cost;
        self
    }

    /// Uses an inline policy: these limits, counted under the check's policy name. This requires
    /// `allow_inline_limits` in the policy set.
    #[must_use]
    pub fn limits(mut self, limits: impl Into<Limits>) -> Self {
        self.limits = Some(limits.into());
        self
    }

    /// Asks for a [`grant`](crate::decision::Decision::grant) even if the policy has a `tolerance`.
    /// The check is then never answered from memory. Under other policies, this changes nothing.
    #[must_use]
    pub const fn refundable(mut self) -> Self {
        self.is_refundable = true;
        self
    }

    /// Says that the key is a credential, such as an API key. Unless its policy has a `secret_keys`
    /// setting, all keys of that policy are secret from then on.
    #[must_use]
    pub const fn credential(mut self) -> Self {
        self.is_credential = true;
        self
    }

    /// Returns the policy name.
    pub const fn policy(&self) -> &'a str {
        self.policy
    }

    /// Returns the key.
    pub const fn key(&self) -> &'a str {
        self.key
    }

    /// Returns the number of permits requested.
    pub const fn permits(&self) -> u64 {
        self.cost
    }

    /// Returns the limits of the inline policy, if the check has one.
    pub const fn inline_limits(&self) -> Option<&Limits> {
        self.limits.as_ref()
    }

    /// Returns the error with which a node would reject the policy name.
    fn invalid_name_error(&self) -> WireError {
        let name = self.policy.chars().take(MAX_POLICY_NAME_BYTES).collect();
        match self.limits {
            None => WireError::UnknownPolicy { name },
            Some(_) => WireError::InvalidInlineLimit {
                name,
                reason: "the name must be 1 to 64 ASCII letters, digits, `-`, `_`, `.` or `:`"
                    .to_owned(),
            },
        }
    }
}

impl fmt::Debug for Check<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Check")
            .field("policy", &self.policy)
            .field("cost", &self.cost)
            .field("limits", &self.limits)
            .finish_non_exhaustive()
    }
}

impl<'a> From<(&'a str, &'a str)> for Check<'a> {
    fn from((policy, key): (&'a str, &'a str)) -> Self {
        Self::new(policy, key)
    }
}

impl<'a> From<(&'a str, &'a str, u64)> for Check<'a> {
    fn from((policy, key, cost): (&'a str, &'a str, u64)) -> Self {
        Self::new(policy, key).cost(cost)
    }
}

/// Validates the policy name and the key, and returns them in wire form.
pub fn to_target<'a>(check: &Check<'a>) -> Result<PolicyKey<'a>, Error> {
    validate_key(check.key)?;
    if !is_policy_name(check.policy) {
        return Err(check.invalid_name_error().into());
    }

    let policy = match &check.limits {
        None => PolicyRef::Named(check.policy),
        Some(limits) => PolicyRef::Inline {
            namespace: Namespace::Native,
            name: check.policy,
            limits: limits
                .as_slice()
                .iter()
                .map(|&limit| limit.into())
                .collect(),
        },
    };

    Ok(PolicyKey {
        policy,
        key: check.key,
    })
}

/// Like [`to_target`], but also accepts the full name of any frontend's inline policy, such
/// as `redis/throttle`. Without limits, the result is only good for a reset or an unblock.
pub(super) fn to_operator_target<'a>(check: &Check<'a>) -> Result<PolicyKey<'a>, Error> {
    let Some((namespace, name)) = Namespace::split(check.policy) else {
        return to_target(check);
    };
    let mut local = check.clone();
    local.policy = name;
    let mut target = to_target(&local)?;
    match &mut target.policy {
        PolicyRef::Inline {
            namespace: native, ..
        } => *native = namespace,
        PolicyRef::Named(_) => target.policy = PolicyRef::with_unknown_limits(namespace, name),
    }
    Ok(target)
}

/// Validates the check and returns it in wire form.
pub fn to_request<'a>(check: &Check<'a>) -> Result<CheckRequest<'a>, Error> {
    Ok(CheckRequest {
        is_credential: check.is_credential,
        needs_receipt: check.is_refundable,
        ..CheckRequest::new(to_target(check)?, check.cost)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::KeyError;

    fn rejection(policy: &str, key: &str) -> Error {
        let error = to_request(&Check::new(policy, key)).unwrap_err();
        assert!(!error.may_have_counted() && !error.is_unavailable());
        error
    }

    #[test]
    fn invalid_keys_and_policy_names_are_rejected_locally() {
        assert!(to_request(&Check::new("api", "user")).is_ok());
        let long = "k".repeat(257);
        for (key, expected) in [
            ("", KeyError::Empty),
            (&long, KeyError::TooLong { bytes: 257 }),
        ] {
            assert!(matches!(rejection("api", key), Error::InvalidKey(error) if error == expected));
        }
        for (policy, reported) in [("", ""), ("a b", "a b"), (&long, &long[..64])] {
            let name = reported.to_owned();
            let expected = WireError::UnknownPolicy { name };
            assert_eq!(rejection(policy, "user").refusal(), Some(&expected));
        }
    }
}
