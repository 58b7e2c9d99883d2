//! Checks the messages against the golden files in `tests/formats`.

use ratelimit_golden::{SerdeFormats, assert_golden};

use crate::policy::{CalendarPeriod, Durability, LimitKind, Limits, OnFailure, OverrideLayer};
use crate::protocol::admin::{
    AdminRequest, AdminResponse, ClockHealth, FailureReason, HandOffStep, NodeState,
    PolicyFileState, StorageHealth,
};
use crate::protocol::client::{Namespace, Request, Response};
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
        .check::<Hello>("client/hello")
        .check::<HelloResponse>("client/hello-response")
        .check::<Request<'_>>("client/request")
        .check::<Response>("client/response")
        .check::<WireError>("client/error")
        .check::<CalendarPeriod>("client/calendar-period")
        .check::<LimitKind>("client/limit-kind")
        .check::<Limits>("client/limits")
        .check::<Namespace>("client/namespace")
        .check::<OverrideLayer>("client/override-layer")
        .check::<AdminRequest<'_>>("admin/request")
        .check::<AdminResponse>("admin/response")
        .check::<ClockHealth>("admin/clock-health")
        .check::<FailureReason>("admin/failure-reason")
        .check::<NodeState>("admin/node-state")
        .check::<HandOffStep>("admin/hand-off-step")
        .check::<Durability>("admin/durability")
        .check::<OnFailure>("admin/on-failure")
        .check::<PolicyFileState>("admin/policy-file-state")
        .check::<StorageHealth>("admin/storage-health")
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

#[test]
fn framing_and_protocol_names_are_stable() {
    let mut framed = Vec::new();
    frame::encode(&"body", &mut framed).unwrap();
    assert_golden("transport", "frame", &framed);
    assert_golden("transport", "client ALPN", ALPN_CLIENT);
    assert_golden("transport", "admin ALPN", ALPN_ADMIN);
    assert_golden("transport", "peer ALPN", ALPN_PEER);
}
