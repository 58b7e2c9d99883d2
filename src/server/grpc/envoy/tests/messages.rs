//! Pins the field numbers of Envoy's schema. The other tests use our messages on both sides, and so
//! would not notice a wrong one.

use prost::Message as _;

use super::{request, summarize};
use crate::grpc::envoy::messages::{Kind, QuotaMode, RateLimitRequest, RateLimitResponse};

#[test]
fn request_has_envoys_field_numbers() {
    let fields: [&[u8]; _] = [
        b"\x0a\x04edge",               // domain
        b"\x12\x14",                   // descriptors
        b"\x0a\x06\x0a\x01k\x12\x01v", // .entries
        b"\x12\x04\x08\x09\x10\x03",   // .limit
        b"\x1a\x02\x08\x05",           // .hits_addend
        b"\x20\x01",                   // .is_negative_hits
        b"\x18\x07",                   // hits_addend
        b"\x20\x02",                   // quota_mode
    ];
    let decoded = RateLimitRequest::decode(&*fields.concat()).unwrap();
    let mut expected = request("edge", &["k=v limit:9:3 hits:5 refund"], 7);
    expected.set_quota_mode(QuotaMode::Check);
    assert_eq!(decoded, expected);
}

#[test]
fn response_has_envoys_field_numbers() {
    let fields: [&[u8]; _] = [
        b"\x08\x02",                           // overall_code
        b"\x12\x11",                           // statuses
        b"\x08\x01",                           // .code
        b"\x12\x07\x08\x09\x10\x07\x1a\x01p",  // .current_limit
        b"\x18\x04",                           // .limit_remaining
        b"\x22\x02\x08\x3c",                   // .duration_until_reset
        b"\x1a\x06\x0a\x01k\x12\x01v",         // response_headers_to_add
        b"\x32\x13",                           // dynamic_metadata
        b"\x0a\x07\x0a\x01b\x12\x02\x20\x01",  // .fields
        b"\x0a\x08\x0a\x01s\x12\x03\x1a\x01x", // .fields
        b"\x40\x03",                           // quota_mode
    ];
    let bytes = fields.concat();
    let response = RateLimitResponse::decode(&*bytes).unwrap();
    // A field with an unknown number would have been dropped.
    assert_eq!(response.encode_to_vec(), bytes);

    assert_eq!(summarize(&response), "OVER: ok 4/9 WEEK");
    let reset = response.statuses[0].duration_until_reset.unwrap();
    assert_eq!(reset.seconds, 60);
    assert_eq!(response.response_headers_to_add[0].key, "k");
    let metadata = response.dynamic_metadata.unwrap();
    assert_eq!(metadata.fields["b"].kind, Some(Kind::BoolValue(true)));
}
