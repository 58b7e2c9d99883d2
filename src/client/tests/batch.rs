//! What is queued arrives in the frames, once, in order, byte for byte as the protocol writes it.

use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;

use crate::client::batch::{
    ASK_BYTES_MAX, CHECK_VARIANT, MERGED_CHECKS_MAX, PEEK_VARIANT, Queue, Trip, Whole, Whom,
    encode_ask, encode_checks, remaining_ms,
};
use crate::client::lane::Lane;
use crate::client::pending::{Expecting, Sent};
use crate::client::stream::Gather;
use crate::client::waiters::{WaiterId, Waiters};
use crate::protocol::client::{
    CheckRequest, PolicyKey, PolicyRef, Request, RequestBody, Response, ResponseBody,
};
use crate::protocol::error::WireError;
use crate::protocol::frame::{self, FrameBuffer};
use crate::types::NodeId;

const NOW: Duration = Duration::from_millis(100);
const DEADLINE: Duration = Duration::from_millis(600);
const TRIP: Trip = Trip {
    whom: Whom::Owner,
    since: NOW,
    deadline: DEADLINE,
};

fn ask(key: &str, cost: u64) -> CheckRequest<'_> {
    CheckRequest::named("api", key, cost)
}

fn push(queue: &mut Queue, waiters: &mut Waiters, ask: &CheckRequest<'_>) -> WaiterId {
    push_trip(queue, waiters, ask, TRIP)
}

fn push_trip(
    queue: &mut Queue,
    waiters: &mut Waiters,
    ask: &CheckRequest<'_>,
    trip: Trip,
) -> WaiterId {
    let waiter = waiters.enter(trip.deadline, None).unwrap();
    let mut room = [0; ASK_BYTES_MAX];
    queue.push_check(encode_ask(ask, &mut room).unwrap(), waiter, trip);
    waiter
}

fn pop_all(queue: &mut Queue, still_waits: impl Fn(WaiterId) -> bool) -> (FrameBuffer, Vec<Sent>) {
    let (mut out, mut sent) = (Vec::new(), Vec::new());
    let mut id = 0;
    while queue.next_checks().is_some() {
        id += 1;
        sent.extend(queue.pop_frame(NOW, id, &mut out, &still_waits));
    }
    let mut frames = FrameBuffer::default();
    frames.push(&out);
    (frames, sent)
}

#[test]
fn the_longest_check_fits_its_room() {
    let (name, key) = ("n".repeat(64), "k".repeat(256));
    let longest = CheckRequest {
        target: PolicyKey {
            policy: PolicyRef::Inline {
                name: &name,
                limits: vec![(u64::MAX, u64::MAX); 4],
            },
            key: &key,
        },
        cost: u64::MAX,
    };
    assert!(encode_ask(&longest, &mut [0; ASK_BYTES_MAX]).is_some());
}

#[test]
fn a_merged_frame_is_byte_for_byte_what_the_protocol_writes() {
    let (mut queue, mut waiters) = (Queue::default(), Waiters::new(8));
    let asks = [ask("a", 1), ask("b", 300), ask("c", 0)];
    for ask in &asks {
        push(&mut queue, &mut waiters, ask);
    }
    let mut expected = Vec::new();
    let request = Request {
        id: 77_000,
        deadline_ms: 500,
        body: RequestBody::Check(asks.to_vec()),
    };
    frame::encode(&request, &mut expected).unwrap();
    let mut out = Vec::new();
    let sent = queue.pop_frame(NOW, 77_000, &mut out, |_| true).unwrap();
    assert_eq!(out, expected);
    assert_eq!((sent.checks, sent.deadline), (3, DEADLINE));
}

#[test]
fn a_whole_request_is_byte_for_byte_what_the_protocol_writes() {
    let (mut queue, mut waiters) = (Queue::default(), Waiters::new(8));
    let body = RequestBody::Reset {
        target: ask("a", 1).target,
    };
    queue.push_whole(Whole {
        body: postcard::to_stdvec(&body).unwrap().into(),
        checks: 1,
        waiter: waiters.enter(DEADLINE, None).unwrap(),
        deadline: DEADLINE,
    });
    let mut expected = Vec::new();
    let request = Request {
        id: 3,
        deadline_ms: 500,
        body,
    };
    frame::encode(&request, &mut expected).unwrap();
    let mut out = Vec::new();
    queue.pop_frame(NOW, 3, &mut out, |_| true).unwrap();
    assert_eq!(out, expected);
}

#[test]
fn a_list_of_checks_is_byte_for_byte_what_the_protocol_writes() {
    let asks = vec![ask("a", 1), ask("b", 300)];
    let mut encoded = Vec::new();
    for ask in &asks {
        encoded.extend_from_slice(encode_ask(ask, &mut [0; ASK_BYTES_MAX]).unwrap());
    }
    for (variant, body) in [
        (CHECK_VARIANT, RequestBody::Check(asks.clone())),
        (PEEK_VARIANT, RequestBody::Peek(asks)),
    ] {
        let expected = postcard::to_stdvec(&body).unwrap();
        assert_eq!(encode_checks(variant, 2, &encoded), expected);
    }
}

#[test]
fn what_nobody_waits_for_any_more_is_not_kept_until_there_is_a_stream() {
    let lane = Lane::new(2);
    let cx = Context::from_waker(Waker::noop());
    let check = |deadline| {
        let mut room = [0; ASK_BYTES_MAX];
        let ask = ask("a", 1);
        let ask = encode_ask(&ask, &mut room).unwrap();
        let trip = Trip { deadline, ..TRIP };
        lane.check(ask, trip, None, None).unwrap()
    };
    lane.leave(check(NOW));
    check(DEADLINE);
    lane.expire(NOW);
    lane.attach(NOW, NodeId(1), 100);
    assert!(
        lane.poll_work(Gather::Any, &cx).is_ready(),
        "one is waited for"
    );
    let mut out = Vec::new();
    assert_eq!(lane.take_work(NOW, &mut out), Gather::Any);
    assert!(!out.is_empty());
    lane.detach();
    lane.leave(check(DEADLINE));
    lane.expire(DEADLINE);
    lane.attach(DEADLINE, NodeId(1), 100);
    assert!(lane.poll_work(Gather::Any, &cx).is_pending());
}

#[test]
fn requests_are_forgotten_once_more_callers_have_left_than_wait() {
    let lane = Lane::new(2);
    let request = |body: &Bytes| lane.request(body, 1, DEADLINE, None).unwrap();
    request(&Bytes::new());
    let left = Bytes::from(vec![0_u8; 3]);
    for _ in 0..2 {
        lane.leave(request(&left));
    }
    assert!(left.is_unique(), "nothing of it is queued");
    lane.attach(NOW, NodeId(1), 100);
    let cx = Context::from_waker(Waker::noop());
    let is_ready = lane.poll_work(Gather::Any, &cx).is_ready();
    assert!(is_ready, "one is waited for");
}

#[test]
fn calls_to_a_busy_node_gather_until_those_before_them_are_answered() {
    let lane = Lane::new(1000);
    lane.attach(NOW, NodeId(1), 1000);
    let cx = Context::from_waker(Waker::noop());
    let check = |count| {
        let mut room = [0; ASK_BYTES_MAX];
        let ask = ask("a", 1);
        let ask = encode_ask(&ask, &mut room).unwrap();
        for _ in 0..count {
            lane.check(ask, TRIP, None, None).unwrap();
        }
    };
    let mut last = 0;
    let mut exchange = |took_us| {
        check(2);
        let gather = lane.take_work(NOW, &mut Vec::new());
        last += 1;
        let body = ResponseBody::Decisions(vec![Err(WireError::Unavailable); 2]);
        let mut answers = vec![Response { id: last, body }];
        let now = NOW + Duration::from_micros(took_us);
        lane.answered(now, &mut answers, &mut Vec::new());
        gather
    };
    assert!((0..50).all(|_| exchange(300) == Gather::Ready));
    assert!((0..50).any(|_| exchange(3000) == Gather::Frame));
    check(2);
    assert!(lane.poll_work(Gather::Frame, &cx).is_ready(), "none is out");
    assert_eq!(lane.take_work(NOW, &mut Vec::new()), Gather::Frame);
    check(MERGED_CHECKS_MAX - 1);
    assert!(lane.poll_work(Gather::Frame, &cx).is_pending());
    assert!(lane.poll_work(Gather::Any, &cx).is_ready());
    check(1);
    assert!(lane.poll_work(Gather::Frame, &cx).is_ready(), "it is full");
    lane.take_work(NOW, &mut Vec::new());
    lane.request(&Bytes::from_static(&[0; 3]), 2, DEADLINE, None)
        .unwrap();
    let is_ready = lane.poll_work(Gather::Frame, &cx).is_ready();
    assert!(is_ready, "nothing is added to a caller's own list");
}

#[test]
fn requests_keep_the_order_in_which_they_were_pushed() {
    let (mut queue, mut waiters) = (Queue::default(), Waiters::new(8));
    push(&mut queue, &mut waiters, &ask("a", 1));
    queue.push_whole(Whole {
        body: vec![0; 3].into(),
        checks: 9,
        waiter: waiters.enter(DEADLINE, None).unwrap(),
        deadline: DEADLINE,
    });
    push(&mut queue, &mut waiters, &ask("b", 1));
    let (_, sent) = pop_all(&mut queue, |_| true);
    assert_eq!(
        sent.iter().map(|sent| sent.checks).collect::<Vec<_>>(),
        [1, 9, 1]
    );
}

#[test]
fn a_frame_holds_no_more_checks_than_it_may() {
    let (mut queue, mut waiters) = (Queue::default(), Waiters::new(2000));
    for _ in 0..=MERGED_CHECKS_MAX {
        push(&mut queue, &mut waiters, &ask("k", 1));
    }
    let (_, sent) = pop_all(&mut queue, |_| true);
    let checks: Vec<_> = sent.iter().map(|sent| sent.checks).collect();
    assert_eq!(checks, [MERGED_CHECKS_MAX, 1]);
}

#[test]
fn checks_to_owners_and_others_and_of_very_different_deadlines_travel_apart() {
    let (mut queue, mut waiters) = (Queue::default(), Waiters::new(200));
    let trip = |whom, after_ms| Trip {
        whom,
        deadline: NOW + Duration::from_millis(after_ms),
        ..TRIP
    };
    // The first two share a frame, and so do the next two.
    let trips = [
        trip(Whom::Owner, 500),
        trip(Whom::Owner, 625),
        trip(Whom::Proxy, 500),
        trip(Whom::Proxy, 375),
        trip(Whom::Owner, 1000),
    ];
    let rounds = MERGED_CHECKS_MAX / 2 - 1;
    for _ in 0..rounds {
        for trip in trips {
            push_trip(&mut queue, &mut waiters, &ask("k", 1), trip);
        }
    }
    assert!(!queue.is_frame_full(), "though there are several");
    push_trip(&mut queue, &mut waiters, &ask("k", 1), trips[2]);
    push_trip(&mut queue, &mut waiters, &ask("k", 1), trips[3]);
    assert!(queue.is_frame_full(), "though not the first");
    let (_, sent) = pop_all(&mut queue, |_| true);
    let frames: Vec<_> = sent.iter().map(|it| (it.checks, it.deadline)).collect();
    let expected = [
        (2 * rounds, trips[1].deadline),
        (MERGED_CHECKS_MAX, trips[2].deadline),
        (rounds, trips[4].deadline),
    ];
    assert_eq!(frames, expected);
}

#[test]
fn what_is_left_of_a_deadline_is_rounded_up_and_never_nothing() {
    let ms = Duration::from_millis;
    for (deadline, now, expected) in [
        (ms(600), ms(100), 500),
        (Duration::from_nanos(1_000_001), ms(0), 2),
        (ms(5), ms(5), 1),
        (ms(5), ms(9), 1),
        (Duration::MAX, ms(0), u32::MAX),
    ] {
        assert_eq!(remaining_ms(deadline, now), expected);
    }
}

proptest! {
    /// The model is the list of checks whose callers still wait, in order.
    #[test]
    fn frames_hold_exactly_the_checks_that_somebody_waits_for(
        checks in prop::collection::vec(("[a-z]{1,256}", any::<u64>(), any::<bool>()), 0..600),
    ) {
        let (mut queue, mut waiters) = (Queue::default(), Waiters::new(1000));
        let mut gone = Vec::new();
        let mut expected = Vec::new();
        for (key, cost, waits) in &checks {
            let waiter = push(&mut queue, &mut waiters, &ask(key, *cost));
            if *waits {
                expected.push((waiter, key.clone(), *cost));
            } else {
                gone.push(waiter);
            }
        }
        let (mut frames, sent) = pop_all(&mut queue, |waiter| !gone.contains(&waiter));
        let mut found = Vec::new();
        for sent in sent {
            let body = frames.take().unwrap().unwrap().to_vec();
            let request: Request<'_> = frame::decode(&body).unwrap();
            let RequestBody::Check(asks) = request.body else { panic!("{request:?}") };
            let Expecting::Each(waiters) = sent.expecting else { panic!("{sent:?}") };
            prop_assert_eq!(asks.len(), sent.checks);
            prop_assert_eq!(asks.len(), waiters.len());
            for (ask, waiter) in asks.into_iter().zip(waiters) {
                found.push((waiter, ask.target.key.to_owned(), ask.cost));
            }
        }
        prop_assert_eq!(found, expected);
        prop_assert!(frames.take().unwrap().is_none());
    }
}
