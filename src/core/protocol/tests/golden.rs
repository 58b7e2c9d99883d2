//! Checks the messages against the golden files in `tests/formats`.

use ratelimit_golden::{SerdeFormats, assert_golden};

use crate::policy::{
    CalendarPeriod, DenialCause, Durability, LimitKind, Limits, OnFailure, OverrideLayer,
};
use crate::protocol::admin::{
    AdminRequest, AdminResponse, ClockHealth, FailureReason, HandOffStep, NodeState,
    PolicyFileState, StorageHealth, ToleranceObstacle,
};
use crate::protocol::client::{CheckRequest, Namespace, Request, Response};
use crate::protocol::error::WireError;
use crate::protocol::frame;
use crate::protocol::hello::{ALPN_ADMIN, ALPN_CLIENT, ALPN_PEER, Hello, HelloResponse};
use crate::protocol::member_status::MemberStatus;
use crate::protocol::peer::{ConnectionKind, PeerConfirm, PeerHello, PeerHelloResponse};
use crate::protocol::replication::{OwnerFrame, ReplicaFrame};
use crate::protocol::snapshot::{SnapshotChunk, SnapshotRequest};

#[test]
fn messages_match_their_golden_vectors() {
    SerdeFormats::default()
        .describe::<Hello>("client/hello")
        .describe::<HelloResponse>("client/hello-response")
        .describe::<Request<'_>>("client/request")
        .describe::<Response>("client/response")
        .describe::<WireError>("client/error")
        .describe::<CalendarPeriod>("client/calendar-period")
        .describe::<LimitKind>("client/limit-kind")
        .describe::<Limits>("client/limits")
        .describe::<Namespace>("client/namespace")
        .describe::<OverrideLayer>("client/override-layer")
        .assert_description("client-types.json")
        .check_with::<AdminRequest<'_>>("admin/request", |bytes| {
            frame::decode_extensible(bytes).ok()
        })
        .check::<AdminResponse>("admin/response")
        .check::<ClockHealth>("admin/clock-health")
        .check::<FailureReason>("admin/failure-reason")
        .check::<NodeState>("admin/node-state")
        .check::<HandOffStep>("admin/hand-off-step")
        .check::<Durability>("admin/durability")
        .check::<OnFailure>("admin/on-failure")
        .check::<PolicyFileState>("admin/policy-file-state")
        .check::<StorageHealth>("admin/storage-health")
        .check::<ToleranceObstacle>("admin/tolerance-obstacle")
        .check::<MemberStatus>("admin/member-status")
        .check::<PeerHello>("peer/hello")
        .check::<PeerHelloResponse>("peer/hello-response")
        .check::<PeerConfirm>("peer/confirm")
        .check::<ConnectionKind>("peer/connection-kind")
        .check::<SnapshotRequest>("peer/snapshot-request")
        .check::<SnapshotChunk<'_>>("peer/snapshot-chunk")
        .check::<OwnerFrame<'_>>("peer/owner-frame")
        .check::<ReplicaFrame>("peer/replica-frame")
        .assert_complete();
}

/// `assert_complete` cannot see the variants of a cause, whose JSON has a tag. If this no longer
/// compiles, add a vector for the new cause to `client/response`.
const _: fn(DenialCause) = |cause| match cause {
    DenialCause::Limit(_)
    | DenialCause::AdminBlock
    | DenialCause::PolicyBlock
    | DenialCause::BlockFor
    | DenialCause::Pause
    | DenialCause::Reserved(_)
    | DenialCause::Tolerance(_) => {}
};

#[test]
fn a_forwarded_check_says_that_its_key_is_a_credential() {
    let check = CheckRequest {
        is_credential: true,
        ..CheckRequest::named("api", "k", 1)
    };
    let bytes = postcard::to_vec(&check).unwrap();
    assert_golden("peer/check", "credential", &bytes);
    assert_eq!(postcard::from_bytes(&bytes), Ok(check));
}

#[test]
fn a_part_of_an_atomic_check_says_that_it_needs_a_receipt() {
    let check = CheckRequest {
        needs_receipt: true,
        ..CheckRequest::named("api", "k", 1)
    };
    let bytes = postcard::to_vec(&check).unwrap();
    assert_golden("peer/check", "needs a receipt", &bytes);
    assert_eq!(postcard::from_bytes(&bytes), Ok(check));
}

#[test]
fn framing_and_protocol_names_are_stable() {
    let mut framed = Vec::new();
    frame::encode(&"body", &mut framed).unwrap();
    assert_golden("transport", "frame", &framed);
    assert_golden("transport", "client ALPN", ALPN_CLIENT);
    assert_golden("transport", "admin ALPN", ALPN_ADMIN);
    assert_golden("transport", "peer ALPN", ALPN_PEER);
}
