//! Deletes the overrides of IPv6 networks that were keys under an earlier `ipv6_prefix`.
//!
//! Suppose that `2001:db8:1:2::/64` is blocked, and that an admin then forces a prefix of 56. The
//! listed key now stands for `2001:db8:1::/56`, so only its hash still leads to the block. A request
//! that spells out such a network is therefore tried by that hash first.

use std::time::Duration;

use ratelimit_cluster::proxy::{BoxedTask, Hop, RequestRouter};
use ratelimit_core::policy::address::Ipv6Prefix;
use ratelimit_core::protocol::client::{PolicyKey, PolicyRef, RequestBody, ResponseBody};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::routing::KeyHasher;
use ratelimit_core::types::BY_HASH;
use ratelimit_engine::Engine;

/// Returns the task that executes `body`, if that deletes an override of a network which is
/// narrower than the active prefix.
pub(super) fn start_deletion(
    engine: &Engine,
    router: &RequestRouter,
    body: &RequestBody<'_>,
    timeout: Duration,
    hop: Hop,
) -> Option<BoxedTask<ResponseBody>> {
    let (RequestBody::DeleteOverride { target, layer }
    | RequestBody::DeleteOverrideIf { target, layer, .. }) = body
    else {
        return None;
    };
    let PolicyRef::Named(policy) = target.policy else {
        return None;
    };
    // The node that forwards a request has tried the hash already.
    if hop != Hop::Client || target.is_by_hash() || !target.key.contains('/') {
        return None;
    }
    let resolver = engine.resolver();
    let network = Ipv6Prefix::MAX.group(target.key);
    if network == resolver.ipv6_prefix().group(target.key) {
        return None;
    }

    let hasher = KeyHasher::new(&engine.info().key_secret);
    let hash = hasher.key(&network);
    let policy = format!("{BY_HASH}{policy}");
    let key = hasher.show(hash).to_string();
    let former_key = PolicyKey::named(&policy, &key);
    let by_hash = match body.precondition() {
        None => RequestBody::DeleteOverride {
            target: former_key,
            layer: *layer,
        },
        Some(expected) => RequestBody::DeleteOverrideIf {
            target: former_key,
            layer: *layer,
            expected: expected.clone().into(),
        },
    };

    // A task does nothing until it is polled, and both have the same deadline.
    let start = |body, slot| router.retry.start_command(body, slot, timeout, hop);
    let former = start(&by_hash, hash.slot());
    let current = start(body, resolver.slot_of(target.key));
    Some(Box::pin(async move {
        match former.await {
            ResponseBody::ReplacedOverride(None)
            | ResponseBody::PreconditionFailed
            | ResponseBody::Failed(WireError::UnknownPolicy { .. }) => current.await,
            response => response,
        }
    }))
}
