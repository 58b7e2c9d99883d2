//! Charges: what is sent, and what their errors promise. The conformance table has the rest.

use futures_util::FutureExt as _;
use ratelimit_core::api::Error;
use ratelimit_core::protocol::client::ResponseBody;
use ratelimit_core::protocol::error::WireError;

use super::clusters::TwoNodes;
use super::fake_node::{LONG_OVERLOAD, expect_request, granted};

fn charged() -> ResponseBody {
    ResponseBody::Charged {
        decision: granted(1),
    }
}

#[tokio::test]
async fn an_error_says_whether_any_of_several_charges_may_have_counted() {
    let (mut cluster, mut second_stream) = TwoNodes::connected().await;
    let [a, b] = &cluster.keys;
    let refused = || ResponseBody::Failed(LONG_OVERLOAD);
    let lost = || ResponseBody::Failed(WireError::ResponseLost);
    for (first, second, is_partial, may_have_counted) in [
        (refused(), refused(), false, false),
        (lost(), refused(), false, true),
        (refused(), lost(), true, true),
        (refused(), charged(), true, true),
        (charged(), refused(), true, true),
    ] {
        let call = cluster
            .client
            .charge_all([("api", a.as_str(), 2), ("api", b.as_str(), 3)]);
        let script = async {
            expect_request(&mut cluster.stream, ("charge", a, 2), first).await;
            expect_request(&mut second_stream, ("charge", b, 3), second).await;
        };
        let error = tokio::join!(call, script).0.unwrap_err();
        let is_wrapped = matches!(error, Error::PartlyCharged { .. });
        assert_eq!(is_wrapped, is_partial, "{error:?}");
        assert_eq!(error.may_have_counted(), may_have_counted, "{error:?}");
        assert!(error.is_unavailable(), "{error:?}");
    }
}

#[tokio::test]
async fn a_charge_finishes_although_its_caller_has_given_up() {
    let (mut cluster, _second_stream) = TwoNodes::connected().await;
    let [key, _] = &cluster.keys;
    let call = cluster.client.charge("api", key).cost(7).into_future();
    assert!(call.now_or_never().is_none());

    // Only a call that is still running can retry.
    let overloaded = ResponseBody::Failed(WireError::Overloaded { retry_ms: 1 });
    expect_request(&mut cluster.stream, ("charge", key, 7), overloaded).await;
    expect_request(&mut cluster.stream, ("charge", key, 7), charged()).await;
}
