//! Framing and batched decoding, including arbitrary bytes split at arbitrary points.

use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use strum::VariantArray;

use crate::decision::Decision;
use crate::policy::{CalendarPeriod, DenialCause, KeyOverride, OverrideLayer, RawLimit};
use crate::protocol::admin::{AdminRequest, AdminResponse};
use crate::protocol::batch::{
    BadRequest, BatchedBody, CheckKind, Decisions, encode_checks, read_request,
};
use crate::protocol::client::{
    CheckRequest, MAX_BATCH_SIZE, Namespace, PolicyKey, PolicyRef, Receipt, Request, RequestBody,
    ReservationTerms, Response, ResponseBody, WireDecision, WireSource,
};
use crate::protocol::error::WireError;
use crate::protocol::frame::{
    FrameBuffer, FrameError, MAX_FRAME_BYTES, MAX_RESPONSE_BYTES, decode, decode_extensible,
    encode, encode_within,
};
use crate::protocol::hello::{Hello, HelloResponse};
use crate::protocol::listing::{ListFilter, ListRequest, UsageFilter, cursor_at};
use crate::types::{Grant, RefundTag, SlotTime, Source};
use crate::types::{Slot, StateId};

fn check(id: u64, keys: &[&'static str]) -> Request<'static> {
    Request {
        id,
        deadline_ms: 100,
        body: RequestBody::Check(
            keys.iter()
                .map(|key| CheckRequest::named("api", key, 1))
                .collect(),
        ),
    }
}

fn body_of(message: &impl serde::Serialize) -> Vec<u8> {
    let mut frame = Vec::new();
    encode(message, &mut frame).unwrap();
    frame.split_off(4)
}

#[test]
fn an_oversized_frame_leaves_the_output_unchanged() {
    let mut out = b"before".to_vec();
    let text = "x".repeat(MAX_FRAME_BYTES);
    let too_large = Err(FrameError::TooLarge {
        max: MAX_FRAME_BYTES,
    });
    assert_eq!(encode(&text, &mut out), too_large);
    assert_eq!(out, b"before");
    assert_eq!(
        encode_within(2, &"ab", &mut out),
        Err(FrameError::TooLarge { max: 2 })
    );
    assert_eq!(encode_within(3, &"ab", &mut out), Ok(()));
    assert_eq!(out, b"before\x03\0\0\0\x02ab");
}

#[test]
fn an_oversized_length_is_rejected_before_the_body_arrives() {
    let mut buffer = FrameBuffer::default();
    let above = u32::try_from(MAX_FRAME_BYTES).unwrap() + 1;
    buffer.push(&above.to_le_bytes());
    for _ in 0..2 {
        assert_eq!(
            buffer.take().unwrap_err(),
            FrameError::TooLarge {
                max: MAX_FRAME_BYTES
            }
        );
    }
    assert!(buffer.capacity() < 64);
}

#[test]
fn trailing_bytes_are_rejected() {
    let mut body = body_of(&7_u64);
    body.extend_from_slice(b"ab");
    assert_eq!(decode::<u64>(&body), Err(FrameError::Trailing { bytes: 2 }));
}

#[test]
fn an_empty_buffer_frees_the_memory_of_a_large_frame() {
    let mut frame = Vec::new();
    encode(&"x".repeat(60_000), &mut frame).unwrap();
    let mut buffer = FrameBuffer::default();
    buffer.push(&frame);
    assert!(buffer.take().unwrap().is_some());
    assert_eq!(buffer.take().unwrap(), None);
    assert!(buffer.is_empty());
    assert!(buffer.capacity() <= 32 * 1024, "{}", buffer.capacity());
}

#[test]
fn the_largest_batch_of_the_largest_decisions_fits_in_a_frame() {
    let longest_limit = format!("{0}/366day burst {0}", u64::MAX).parse().unwrap();
    let grant = WireDecision {
        allowed: true,
        shadow_denied: true,
        limit: u64::MAX,
        window_ms: crate::policy::MAX_WINDOW_MS,
        remaining: u64::MAX,
        reset_after_ms: u64::MAX,
        // After a grant, this is at most the window.
        replenish_after_ms: crate::policy::MAX_WINDOW_MS,
        retry_after_ms: 0,
        source: WireSource::Degraded,
        receipt: Some(Receipt {
            at_ms: u64::MAX,
            tag: RefundTag([u8::MAX; 4]),
        }),
        cause: Some(DenialCause::Limit(longest_limit).into()),
        limits: None,
        permanent_block: false,
    };
    let denial = WireDecision {
        allowed: false,
        replenish_after_ms: u64::MAX,
        retry_after_ms: u64::MAX,
        receipt: None,
        ..grant.clone()
    };
    for decision in [grant, denial] {
        let response = Response {
            id: u64::MAX,
            body: ResponseBody::Decisions(vec![Ok(decision); MAX_BATCH_SIZE]),
        };
        let encoded = encode_within(MAX_RESPONSE_BYTES, &response, &mut Vec::new());
        assert_eq!(encoded, Ok(()));
    }
}

#[test]
fn an_oversized_batch_is_rejected_before_its_checks_are_decoded() {
    for (variant, count) in [(0_u32, 1025_u32), (1, u32::MAX)] {
        let body = postcard::to_vec(&(9_u64, 100_u32, variant, count)).unwrap();
        let expected = BadRequest {
            id: Some(9),
            error: WireError::BatchTooLarge {
                items: count,
                max: 1024,
            },
        };
        let mut checks = Vec::new();
        let mut peeks = Vec::new();
        assert_eq!(read_request(&body, &mut checks, &mut peeks), Err(expected));
        assert_eq!((checks.capacity(), peeks.capacity()), (0, 0));
        assert!(decode::<Request<'_>>(&body).is_err());
    }
}

#[test]
fn a_truncated_batch_appends_no_checks() {
    let body = body_of(&check(3, &["one", "two", "three"]));
    for end in 0..body.len() {
        let mut checks = vec![CheckRequest::named("api", "earlier", 1)];
        let error = read_request(&body[..end], &mut checks, &mut Vec::new()).unwrap_err();
        assert_eq!(error.id, (end > 0).then_some(3), "cut to {end} bytes");
        assert_eq!(checks, [CheckRequest::named("api", "earlier", 1)]);
    }
}

#[test]
fn batched_encodings_match_the_derived_ones() {
    let checks = vec![CheckRequest::named("api", "one", 1); 200];
    let encoded: Vec<u8> = checks.iter().flat_map(body_of).collect();
    for (kind, body) in [
        (CheckKind::Check, RequestBody::Check(checks.clone())),
        (CheckKind::Peek, RequestBody::Peek(checks)),
    ] {
        let mut out = Vec::new();
        encode_checks(kind, 200, &encoded, &mut out);
        assert_eq!(out, body_of(&body));
    }
    let items = vec![Err(WireError::KeyEmpty); 2];
    let body = ResponseBody::Decisions(items.clone());
    assert_eq!(
        body_of(&Decisions { id: 300, items }),
        body_of(&Response { id: 300, body })
    );
}

#[test]
fn a_decision_round_trips() {
    let sent = Decision {
        window: Duration::from_secs(60),
        reset_after: Duration::from_micros(1500),
        replenish_after: Duration::from_millis(1),
        retry_after: Duration::from_nanos(1),
        shadow_denied: true,
        cause: Some(DenialCause::BlockFor),
        grant: Some(Grant {
            at: SlotTime::from_ms(77),
            cost: 5,
            tag: RefundTag([9; 4]),
        }),
        ..Decision::new(true, 10, 4, Source::Forwarded)
    };
    // Durations are rounded up to whole milliseconds on the wire.
    let expected = Decision {
        reset_after: Duration::from_millis(2),
        retry_after: Duration::from_millis(1),
        ..sent
    };
    assert_eq!(WireDecision::from(&sent).decision(5), expected);
}

fn any_limit() -> impl Strategy<Value = RawLimit> {
    let period = prop::sample::select(CalendarPeriod::VARIANTS);
    prop_oneof![
        any::<(u64, u64)>().prop_map(|(permits, ms)| RawLimit::window(permits, ms)),
        any::<(u64, u64, u64)>().prop_map(|(permits, period_ms, burst)| RawLimit::TokenBucket {
            permits,
            period_ms,
            burst,
        }),
        (any::<u64>(), period)
            .prop_map(|(permits, period)| RawLimit::CalendarQuota { permits, period }),
        any::<u64>().prop_map(|permits| RawLimit::Concurrency { permits }),
    ]
}

prop_compose! {
    fn any_target()(
        policy in "[a-z]{0,8}",
        key in ".{0,20}",
        limits in proptest::option::of(vec(any_limit(), 0..5)),
    ) -> AnyTarget {
        (policy, key, limits)
    }
}

type AnyTarget = (String, String, Option<Vec<RawLimit>>);

fn target((policy, key, limits): &AnyTarget) -> PolicyKey<'_> {
    let policy = match limits {
        None => PolicyRef::Named(policy),
        Some(limits) => PolicyRef::Inline {
            namespace: Namespace::Native,
            name: policy,
            limits: limits.clone(),
        },
    };
    PolicyKey { policy, key }
}

fn body(variant: u8, numbers: (u64, u64), targets: &[AnyTarget]) -> RequestBody<'_> {
    let checks = || {
        let check = |given| CheckRequest::new(target(given), numbers.0);
        targets.iter().map(check).collect()
    };
    let target = target(&targets[0]);
    let (reservation, actual) = numbers;
    match variant {
        0 => RequestBody::Check(checks()),
        1 => RequestBody::Peek(checks()),
        2 => RequestBody::Refund {
            target,
            receipt: Receipt {
                at_ms: numbers.0,
                tag: RefundTag([9; 4]),
            },
            cost: numbers.1,
        },
        3 => RequestBody::Reserve {
            check: CheckRequest::new(target, numbers.0),
            terms: ReservationTerms {
                ttl_ms: Some(numbers.1),
                id: numbers.0,
                idempotency_key: numbers.1.checked_sub(numbers.0),
            },
            if_needed: false,
        },
        4 => RequestBody::Settle {
            target,
            reservation,
            actual,
        },
        5 => RequestBody::Cancel {
            target,
            reservation,
        },
        6 => RequestBody::Rollback {
            target,
            reservation,
        },
        7 => RequestBody::Renew {
            target,
            reservation,
        },
        8 => RequestBody::Usage { target },
        9 if numbers.0.is_multiple_of(3) => RequestBody::DeleteOverride {
            target,
            layer: OverrideLayer::Block,
        },
        9 => RequestBody::SetOverride {
            target,
            value: match numbers.0 % 3 {
                1 => KeyOverride::tier(&targets[0].0).reset_day(31),
                _ => KeyOverride::blocked().expires_in(Duration::from_millis(numbers.1)),
            },
        },
        10 => RequestBody::GetOverride { target },
        11 => RequestBody::List(ListRequest {
            filter: ListFilter::Usage(UsageFilter::new(&targets[0].0).min_share(0.5)),
            cursor: Some(cursor_at(StateId(numbers.0.into()), &Slot::all().collect())),
        }),
        12 => RequestBody::SetUsage {
            target,
            used: vec![numbers.1.checked_sub(numbers.0), None, Some(numbers.0)],
            literal: false,
        },
        _reset => RequestBody::Reset { target },
    }
}

proptest! {
    #[test]
    fn batched_decoding_matches_the_derived_one(
        id: u64,
        deadline_ms: u32,
        variant in 0_u8..14,
        numbers: (u64, u64),
        targets in vec(any_target(), 1..6),
    ) {
        let request = Request { id, deadline_ms, body: body(variant, numbers, &targets) };
        let bytes = body_of(&request);
        let single = decode::<Request<'_>>(&bytes);
        prop_assert_eq!(single.as_ref(), Ok(&request));

        let mut checks = Vec::new();
        let mut peeks = Vec::new();
        let batched = read_request(&bytes, &mut checks, &mut peeks).unwrap();
        prop_assert_eq!((batched.id, batched.deadline_ms), (id, deadline_ms));
        let read = match batched.body {
            BatchedBody::Check(range) => RequestBody::Check(checks.drain(range).collect()),
            BatchedBody::Peek(range) => RequestBody::Peek(peeks.drain(range).collect()),
            BatchedBody::Command(command) => command,
        };
        prop_assert_eq!(read, request.body);
        prop_assert!(checks.is_empty() && peeks.is_empty());
    }

    #[test]
    fn arbitrary_bytes_never_panic_and_take_memory_only_in_proportion(
        bytes in vec(any::<u8>(), 0..2000),
    ) {
        let mut checks = Vec::new();
        let mut peeks = Vec::new();
        let single = postcard::from_bytes::<Request<'_>>(&bytes).is_ok();
        let batched = read_request(&bytes, &mut checks, &mut peeks);
        prop_assert_eq!(single, batched.is_ok());
        prop_assert!(checks.capacity().max(peeks.capacity()) <= bytes.len().max(4));
        for outcome in [
            Response::decode(&bytes).err(),
            decode_extensible::<HelloResponse>(&bytes).err(),
            decode_extensible::<Hello>(&bytes).err(),
            decode::<AdminRequest<'_>>(&bytes).err(),
            decode::<AdminResponse>(&bytes).err(),
        ] {
            let too_large = matches!(outcome, Some(FrameError::TooLarge { .. }));
            prop_assert!(!too_large);
        }

        let mut buffer = FrameBuffer::with_max(500);
        for chunk in bytes.chunks(7) {
            buffer.push(chunk);
            while let Ok(Some(body)) = buffer.take() {
                prop_assert!(body.len() <= 500);
            }
        }
    }

    #[test]
    fn frames_are_reassembled_wherever_the_stream_is_split(
        bodies in vec(vec(any::<u8>(), 0..300), 0..20),
        cuts in vec(1_usize..200, 1..50),
        one_by_one: bool,
    ) {
        let mut stream = Vec::new();
        for body in &bodies {
            stream.extend_from_slice(&u32::try_from(body.len()).unwrap().to_le_bytes());
            stream.extend_from_slice(body);
        }
        let mut buffer = FrameBuffer::default();
        let mut received = Vec::new();
        let mut rest = stream.as_slice();
        for cut in cuts.iter().cycle() {
            let (chunk, after) = rest.split_at((*cut).min(rest.len()));
            rest = after;
            buffer.push(chunk);
            if one_by_one {
                while let Some(body) = buffer.take().unwrap() {
                    received.push(body.to_vec());
                }
            } else {
                let mut frames = buffer.frames();
                received.extend(frames.by_ref().map(|frame| frame.unwrap().to_vec()));
                let done = frames.bytes_read();
                buffer.consume(done);
            }
            if rest.is_empty() {
                break;
            }
        }
        prop_assert_eq!(received, bodies);
        prop_assert!(buffer.is_empty());
    }
}
