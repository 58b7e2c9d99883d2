//! Upgrades and downgrades customers throughout the run, as in `guides/overrides.md`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;

use super::customers::GROUPS;
use super::operator::Operator;
use super::plans::{Plan, PlanChange};
use crate::support::now_ns;

/// The policy and key of each customer whose plan changes.
const SUBSCRIBERS: [(&str, &str); 3] = [
    ("api", "switcher-0"),
    ("api", "doubter-0"),
    ("llm", "spender-0"),
];

/// The seconds until each change, and the new plan. Some plans last less than a window, and some
/// last long enough to fill it.
const SCHEDULE: [(u64, Plan); 4] = [
    (70, Plan::Pro),
    (5, Plan::Free),
    (10, Plan::Pro),
    (45, Plan::Free),
];

/// Moves the renewal of the monthly quotas about two weeks away, so that no run spans it.
pub(super) fn set_reset_days(operator: &Operator) {
    let day = (time::OffsetDateTime::now_utc().day() + 14) % 28 + 1;
    for group in GROUPS.iter().filter(|group| group.route == "chat") {
        for key in group.keys() {
            operator.run(&format!(
                "ratelimitctl override set llm {key} --reset-day {day}"
            ));
        }
    }
}

/// Repeats the schedule until `stop` is set, and returns the changes in order.
pub(super) fn change_plans(operator: &Operator, stop: &AtomicBool) -> Vec<PlanChange> {
    let mut changes = Vec::new();
    loop {
        for (seconds, plan) in SCHEDULE {
            for _ in 0..seconds {
                if stop.load(Ordering::Relaxed) {
                    return changes;
                }
                sleep(Duration::from_secs(1));
            }
            operator.note(&format!("  (customers change to {plan:?})"));
            changes.extend(SUBSCRIBERS.map(|(policy, key)| change(operator, policy, key, plan)));
        }
    }
}

fn change(operator: &Operator, policy: &str, key: &'static str, plan: Plan) -> PlanChange {
    let options = plan.options(policy);
    let started_ns = now_ns();
    let result = operator.try_run(&format!(
        "ratelimitctl override set {policy} {key} {options}"
    ));
    PlanChange {
        key,
        plan,
        during_ns: started_ns..now_ns(),
        error: result.err(),
    }
}
