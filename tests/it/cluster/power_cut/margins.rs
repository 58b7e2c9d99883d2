//! Busy keys of a plan lose power, while their last grants are acknowledged and not synced.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt;

use super::{CUTS, Rack};
use crate::cluster::wait_for_decisions;
use crate::support::{Load, Workload, until_available};

/// A thousandth of the quota of the policy `plan`.
const MARGIN: u64 = 1000;

/// A cut takes nothing if it comes right after a background sync, so some tests need more of them.
const MAX_CUTS: usize = 4 * CUTS;

const BUSY_KEYS: Workload = Workload {
    policies: &["plan"],
    keys: 8,
    hot: 0,
    tasks: 2,
    pause: Duration::from_millis(5),
};

async fn assert_margins_cover_the_lost_grants(nodes: usize) {
    let mut rack = Rack::with_nodes("assert_margins_cover_the_lost_grants", nodes).await;
    let nodes = rack.cluster.running();
    let mut earlier_usage = BTreeMap::new();
    let mut lost = 0;
    for cut in 1..=MAX_CUTS {
        let load = Load::start(&rack.client().await, &BUSY_KEYS, rack.random.random());
        wait_for_decisions(&load, rack.random.random_range(500..3_000)).await;
        rack.cluster.cut_power(&nodes);
        let history = load.stop().await;
        rack.restore_power(&nodes).await;
        rack.wait_until_recovered().await;

        let client = rack.client().await;
        for ((policy, key), grants) in &history.granted {
            let report = until_available(async || client.usage(policy, key).await).await;
            let quota = report.limits[1];
            let earlier = earlier_usage.insert(key.clone(), quota);
            let counted = quota.used - earlier.map_or(0, |it| it.used);
            let charged = quota.margin_charged - earlier.map_or(0, |it| it.margin_charged);
            let granted: u64 = grants.iter().map(|grant| grant.cost).sum();
            assert!(
                counted >= granted,
                "{key}: {counted} of {granted} are counted"
            );
            assert_eq!(charged, MARGIN, "{key}");
            lost += granted.saturating_sub(counted - charged);
        }
        if lost > 0 && cut >= CUTS {
            break;
        }
    }
    println!("margins have covered {lost} lost permits");
    assert!(lost > 0, "no cut took a grant that was acknowledged early");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and a quiet machine (tools/test --slow power-cut)"]
async fn a_single_node_charges_a_margin_for_the_grants_that_it_lost() {
    assert_margins_cover_the_lost_grants(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and a quiet machine (tools/test --slow power-cut)"]
async fn three_nodes_charge_a_margin_for_the_grants_that_they_lost() {
    assert_margins_cover_the_lost_grants(3).await;
}
