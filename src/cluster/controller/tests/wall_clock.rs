//! Comparing wall clocks with a peer.

use ratelimit_core::protocol::admin::ClockHealth;
use ratelimit_engine::ClockReport;
use ratelimit_engine::clock::wall_and_boot_now;

use super::fixture::Fixture;
use crate::peer::frame::PeerFrame;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_clock_is_not_trusted_while_the_only_peer_disagrees() {
    let mut fixture = Fixture::start().await;
    for (error_ms, expected) in [(3_600_000, ClockHealth::Skewed), (0, ClockHealth::Ok)] {
        while fixture.admin.status().await.unwrap().clock != expected {
            let now = wall_and_boot_now();
            let report = ClockReport {
                boot_ms: now.boot_ms,
                offset_ms: now.offset_ms() + error_ms,
                lag_ms: Some(0),
            };
            fixture.send(vec![PeerFrame::Clock(report)]).await;
        }
    }
    fixture.stop().await;
}
