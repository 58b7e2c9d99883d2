//! A burst on a policy that fails open, which fills the queue from one node to the key's owner.

use futures_util::future::{join, join_all};
use ratelimit_client::internal::avoid_owners;
use ratelimit_core::api::Check;
use ratelimit_core::decision::Decision;

use crate::recorder;
use crate::world::World;

/// The `max_in_flight` of runs with bursts. It allows 128 checks per owner.
pub(crate) const MAX_IN_FLIGHT: usize = 1024;

const BATCHES: usize = 6;
const BATCH_SIZE: usize = 64;

/// Sends the burst, and a check of another caller. If the cluster `is_healthy`, no check may be
/// allowed uncounted, and the other caller must get a decision.
pub(crate) fn start(world: &World, is_healthy: bool) {
    let builder = avoid_owners(world.client());
    world.spawn(async move {
        let connect = || {
            builder
                .clone()
                .connect_lazy()
                .expect("the options are valid")
        };
        let flooder = connect();
        let bystander = connect();

        let batch = || vec![Check::new("lenient", "burst"); BATCH_SIZE];
        let burst = join_all((0..BATCHES).map(|_| flooder.check_batch(batch())));
        let other = bystander.check("scratch", "burst").into_future();
        let (results, other) = join(burst, other).await;
        if !is_healthy {
            return;
        }

        let mut decisions = results
            .iter()
            .flatten()
            .filter_map(|result| result.as_ref().ok());
        if decisions.any(Decision::is_degraded) {
            recorder::violation("overload is not an outage", "a check was allowed uncounted");
        }
        if let Err(error) = other {
            recorder::violation("a burst fails no other caller", error);
        }
    });
}
