//! The gRPC health service.

use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::TestNode;
use crate::grpc::ReadyState;

#[tokio::test]
async fn health_follows_readiness() {
    let node = TestNode::start("").await;
    let mut client = HealthClient::new(node.channel());
    let request = |service: &str| HealthCheckRequest {
        service: service.to_owned(),
    };
    let rls = "envoy.service.ratelimit.v3.RateLimitService";
    for service in ["", rls] {
        let response = client.check(request(service)).await.unwrap().into_inner();
        assert_eq!(response.status(), ServingStatus::Serving, "{service}");
    }
    let unknown = client.check(request("other")).await.unwrap_err();
    assert_eq!(unknown.code(), Code::NotFound);

    let mut watched = client.watch(request(rls)).await.unwrap().into_inner();
    let first = watched.message().await.unwrap().unwrap();
    assert_eq!(first.status(), ServingStatus::Serving);
    node.ready.send_replace(ReadyState::NotReady);
    let next = watched.message().await.unwrap().unwrap();
    assert_eq!(next.status(), ServingStatus::NotServing);
    let response = client.check(request("")).await.unwrap().into_inner();
    assert_eq!(response.status(), ServingStatus::NotServing);

    let mut unknown = client.watch(request("other")).await.unwrap().into_inner();
    let first = unknown.message().await.unwrap().unwrap();
    assert_eq!(first.status(), ServingStatus::ServiceUnknown);
}
