//! Client messages from a newer release, which have more fields, and from an older one.

use serde::Serialize;

use crate::decision::Decision;
use crate::protocol::batch::{BatchedBody, read_request};
use crate::protocol::client::{
    CheckRequest, PolicyKey, Request, RequestBody, Response, ResponseBody, WireDecision,
};
use crate::protocol::error::{Outage, WireError};
use crate::protocol::frame::decode_extensible;
use crate::protocol::hello::{Hello, HelloResponse, Welcome};

/// A field that this release does not know.
const NEW_FIELD: Option<&str> = Some("new");

/// The position of `RequestBody::Check`, and of `ResponseBody::Decisions`.
const FIRST_VARIANT: u32 = 0;

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).unwrap()
}

/// The bytes of an extensible value, without its length. Encoding them adds a length again.
fn fields_of(value: &impl Serialize) -> Vec<u8> {
    postcard::from_bytes(&encode(value)).unwrap()
}

fn with_new_field(value: &impl Serialize) -> Vec<u8> {
    [fields_of(value), encode(&NEW_FIELD)].concat()
}

fn decision(remaining: u64, limits: Option<&str>) -> WireDecision {
    WireDecision {
        limits: limits.map(|text| Box::new(text.parse().unwrap())),
        ..WireDecision::from(&Decision::allow(5, remaining))
    }
}

/// Decodes a response that has these encoded results, and a new field of its own.
fn decode_results(results: &[Result<Vec<u8>, Vec<u8>>]) -> ResponseBody {
    let frame = encode(&(7_u64, FIRST_VARIANT, results, NEW_FIELD));
    Response::decode(&frame).unwrap().body
}

#[test]
fn an_unknown_field_of_a_decision_is_ignored() {
    let with_limits = decision(4, Some("5/min, 900/calendar-month"));
    let without_limits = decision(3, None);
    let sent = [
        Ok(with_new_field(&with_limits)),
        Err(with_new_field(&WireError::KeyEmpty)),
        Ok(with_new_field(&without_limits)),
    ];
    let expected = vec![
        Ok(with_limits),
        Err(WireError::KeyEmpty),
        Ok(without_limits),
    ];
    assert_eq!(decode_results(&sent), ResponseBody::Decisions(expected));
}

#[test]
fn a_decision_may_lack_its_optional_field() {
    let whole = decision(4, Some("5/min, 900/day"));
    // Two flags, six numbers below 128, `source`, `receipt` and `cause` have a byte each.
    let required_fields = fields_of(&whole)[..11].to_vec();
    let sent = [Ok(required_fields), Ok(fields_of(&whole))];
    let expected = vec![Ok(decision(4, None)), Ok(whole)];
    assert_eq!(decode_results(&sent), ResponseBody::Decisions(expected));
}

#[test]
fn a_denial_with_an_unknown_cause_is_still_a_denial() {
    let denial = WireDecision {
        allowed: false,
        ..decision(0, Some("5/min, 900/day"))
    };
    let mut sent = fields_of(&denial);
    let unknown_cause = encode(&(1000_u32, NEW_FIELD));
    // Each field before `cause` has one byte here.
    sent.splice(10..=10, encode(&Some(unknown_cause)));
    assert_eq!(
        decode_results(&[Ok(sent)]),
        ResponseBody::Decisions(vec![Ok(denial)])
    );
}

#[test]
fn an_unknown_error_fails_only_its_check_and_never_fails_open() {
    let unknown_variant = encode(&(1000_u32, NEW_FIELD));
    let mut unknown_cause = fields_of(&WireError::CountsUnavailable {
        cause: Outage::NoQuorum,
        retry_ms: 5,
    });
    unknown_cause[1] = 100;
    let sent = [
        Err(unknown_variant),
        Err(unknown_cause),
        Ok(fields_of(&decision(4, None))),
    ];
    let unknown = WireError::Unknown;
    let expected = vec![
        Err(unknown.clone()),
        Err(unknown.clone()),
        Ok(decision(4, None)),
    ];
    assert_eq!(decode_results(&sent), ResponseBody::Decisions(expected));

    assert!(!unknown.may_fail_open());
    assert!(crate::api::Error::from(unknown).may_have_counted());
}

#[test]
fn unknown_fields_of_a_request_and_of_its_checks_are_ignored() {
    let expected = ["one", "two"].map(|key| CheckRequest::named("api", key, 1));
    // A writer that has a further field no longer leaves out the flags.
    let with_all_fields = |check: &CheckRequest<'_>| {
        let flags = (check.is_credential, check.needs_receipt);
        encode(&(&check.target, check.cost, flags, NEW_FIELD))
    };
    let sent: Vec<_> = expected.iter().map(with_all_fields).collect();
    let frame = encode(&(7_u64, 100_u32, FIRST_VARIANT, sent, NEW_FIELD));

    let mut checks = Vec::new();
    let request = read_request(&frame, &mut checks, &mut Vec::new()).unwrap();
    assert_eq!(request.body, BatchedBody::Check(0..2));
    assert_eq!(checks, expected);
}

#[test]
fn an_unknown_field_of_a_command_is_ignored() {
    let target = PolicyKey::named("api", "key");
    let sent = Request {
        id: 7,
        deadline_ms: 100,
        body: RequestBody::Reset { target },
    };
    let frame = encode(&(&sent, NEW_FIELD));
    let request = read_request(&frame, &mut Vec::new(), &mut Vec::new()).unwrap();
    assert_eq!(request.body, BatchedBody::Command(sent.body));
}

#[test]
fn unknown_fields_of_the_handshake_are_ignored() {
    let hello = Hello {
        oldest: 1,
        newest: 1,
        agent: "test".to_owned(),
    };
    assert_eq!(decode_extensible(&encode(&(&hello, NEW_FIELD))), Ok(hello));

    let welcome = Welcome {
        version: 1,
        node: 2,
        cluster: 3,
        slot_count: 4096,
        key_secret: [5; 16],
        max_in_flight: 6,
    };
    let frame = encode(&Ok::<_, ()>(with_new_field(&welcome)));
    assert_eq!(decode_extensible::<HelloResponse>(&frame), Ok(Ok(welcome)));
}
