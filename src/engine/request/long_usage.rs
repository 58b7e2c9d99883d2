//! Answers [`ListFilter::LongUsage`](ratelimit_core::protocol::listing::ListFilter::LongUsage).

use ratelimit_algorithm::{CalendarTime, CounterSpec, KeyState, LimitContext};
use ratelimit_core::protocol::client::ResponseBody;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::listing::{ListEntry, ListRequest, WireUsageEntry, cursor_at};
use ratelimit_core::types::{SlotTime, StateId, policy_tag};

use crate::policy::long_limits::{DAY_MS, long_limits};
use crate::policy::registry::ActivePolicy;
use crate::request::key_access::{KeyAccess, NotExecuted};
use crate::state::state_store::StateStore;
use crate::table::KeySearch;

/// A page ends with the stripe in which it has looked at this many keys.
const MAX_VISITS: usize = if cfg!(test) { 64 } else { 200_000 };

/// Searches the slots of `request` that this node serves. Blocks.
pub(super) fn page(
    states: &StateStore,
    keys: &KeyAccess,
    active: &ActivePolicy,
    request: &ListRequest,
) -> Result<ResponseBody, NotExecuted> {
    keys.check_slot_available(request.slot())?;
    let is_long = |spec: CounterSpec| match spec {
        CounterSpec::Window(window) => window.window_ms >= DAY_MS,
        CounterSpec::Calendar(period) => period.nominal_ms() >= DAY_MS,
        // A key does not store its burst, on which the length of a refill depends.
        CounterSpec::TokenBucket(_) => {
            long_limits(&active.policy).any(|it| spec == CounterSpec::from(it))
        }
        CounterSpec::Concurrency => false,
    };
    let table = states.table();
    let wall_time = table.wall_time();
    let has_usage = |state: &KeyState, now: SlotTime| {
        let settings = state.layers().settings(&active.policy, now);
        let mut context = LimitContext::from(now);
        context.calendar = wall_time.map(|wall| CalendarTime {
            wall,
            zone: settings.zone,
            reset_day: settings.reset_day,
        });
        state.specs().any(is_long) && state.live_permits(&context) > 0
    };
    let mut search = KeySearch::new(table, states, policy_tag(active.hash), has_usage);

    let mut left = request.later_slots();
    left.insert(request.slot());
    for slot in left.clone().iter() {
        if search.visits() >= MAX_VISITS {
            break;
        }
        if !left.contains(slot) || !table.slots().is_served(slot) {
            continue;
        }
        let ruled_out = search.rule_out_stripe(slot, states.now());
        let Some(ruled_out) = ruled_out.map_err(|_| WireError::StorageFailed)? else {
            return Ok(ResponseBody::Page {
                entries: vec![ListEntry::Usage(WireUsageEntry::default())],
                next: None,
            });
        };
        left.remove_all(&ruled_out);
    }

    let position = left.iter().next().map(StateId::first_in_slot);
    Ok(ResponseBody::Page {
        entries: Vec::new(),
        next: position.map(|position| cursor_at(position, &left)),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use ratelimit_config::PolicyFile;
    use ratelimit_core::protocol::client::{PolicyKey, RequestBody};
    use ratelimit_core::protocol::listing::ListFilter;

    use super::*;
    use crate::storage::memory::MemoryStore;
    use crate::test_util::{check, evict_all, open_with_clock_on};
    use crate::{Engine, OnEvicted};

    fn has_usage(engine: &Engine) -> bool {
        let policy = "plan".to_owned();
        let mut request = ListRequest {
            filter: ListFilter::LongUsage { policy },
            cursor: None,
        };
        loop {
            let body = engine.list(&request).unwrap().body;
            let ResponseBody::Page { entries, next } = body else {
                panic!("{body:?}");
            };
            if next.is_none() {
                return !entries.is_empty();
            }
            request.cursor = next;
        }
    }

    #[tokio::test]
    async fn one_key_is_found_among_others_in_memory_and_on_disk() {
        for (limit, is_long) in [
            ("9/day", true),
            ("9/calendar-year", true),
            ("9/day burst 9", true),
            ("1/hour burst 48", true),
            ("9/hour", false),
            ("1/hour burst 9", false),
        ] {
            let text = format!("policy.api.limit = '9/day'\npolicy.plan.limit = '{limit}'");
            let policies = PolicyFile::parse("f", &text).unwrap().value;
            let store = Arc::new(MemoryStore::new());
            let engine = open_with_clock_on(&store, &policies, Some(Duration::from_secs(5)));
            let execute = |command: RequestBody<'_>| {
                let response = engine.commands().execute(&command, OnEvicted::Load);
                response.unwrap().body.into_result().unwrap();
            };
            let target = || PolicyKey::named("plan", "customer");
            check(&engine, 0..200);
            assert!(!has_usage(&engine), "{limit}");

            execute(RequestBody::SetUsage {
                target: target(),
                used: vec![Some(5)],
                literal: false,
            });
            assert_eq!(has_usage(&engine), is_long, "{limit}");
            evict_all(&engine).await;
            assert_eq!(has_usage(&engine), is_long, "{limit}");

            execute(RequestBody::Reset { target: target() });
            assert!(!has_usage(&engine), "{limit}");
        }
    }
}
