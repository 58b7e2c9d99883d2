//! A call accepts only the responses that answer its request.

use std::time::Duration;

use crate::protocol::admin::AdminResponse;
use crate::protocol::call::{self, CallError};
use crate::protocol::client::{CheckRequest, ResponseBody, WaitContext, WaitRequest};
use crate::protocol::error::WireError;

#[test]
fn a_response_is_a_result_a_failure_or_unexpected() {
    let call = call::admin::policy_text(1);
    assert_eq!(call.result(AdminResponse::PolicyText(None)), Ok(None));
    assert_eq!(
        call.result(AdminResponse::Failed(WireError::Unavailable)),
        Err(CallError::Failed(WireError::Unavailable))
    );
    assert_eq!(
        call.result(AdminResponse::Done),
        Err(CallError::UnexpectedResponse)
    );
}

#[test]
fn a_waiter_expects_exactly_one_result() {
    let call = call::key::wait(
        WaitRequest::new(CheckRequest::named("api", "key", 1), None, Duration::ZERO),
        WaitContext::NEW,
    );
    for (count, expected) in [
        (0, CallError::UnexpectedResponse),
        (1, CallError::Failed(WireError::Unavailable)),
        (2, CallError::UnexpectedResponse),
    ] {
        let response = ResponseBody::Decisions(vec![Err(WireError::Unavailable); count]);
        assert_eq!(call.result(response), Err(expected));
    }
}
