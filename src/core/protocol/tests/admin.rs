//! Admin messages can be read by a release that knows more fields, or fewer.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::protocol::admin::{
    AdminRequest, AdminResponse, CertKind, ClockHealth, HandOffStep, NodeNotices, NodeState,
    NodeStatus, PolicyFileState, StorageHealth,
};
use crate::protocol::frame::{decode, decode_extensible};
use crate::protocol::member_status::{
    MemberStatus, OwnerEligibility, ReplicaEligibility, UnfitReason,
};
use crate::protocol::vitals::{LinkLoss, NodeVitals};

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).unwrap()
}

/// The encoded fields of an extensible value, without their length.
fn fields_of(value: &impl Serialize) -> Vec<u8> {
    postcard::from_bytes(&encode(value)).unwrap()
}

fn status() -> NodeStatus {
    let link = LinkLoss {
        node: 2,
        loss_percent: 3,
    };
    NodeStatus {
        checks: 7,
        vitals: NodeVitals {
            late_percent: 60,
            slow_disk_percent: 5,
            links: vec![link],
        },
        ..NodeStatus::default()
    }
}

/// The fields of [`status`] before `vitals`, which is the last one that it writes.
fn fields_before_vitals() -> Vec<u8> {
    let fields = fields_of(&status());
    let vitals = encode(&status().vitals);
    fields.strip_suffix(vitals.as_slice()).unwrap().to_vec()
}

/// Decodes a response whose status consists of `fields`.
fn decode_status(fields: &[u8]) -> Option<NodeStatus> {
    let variant = encode(&AdminResponse::NodeStatus(Box::default()))[0];
    let body = encode(&(variant, fields));
    let AdminResponse::NodeStatus(status) = decode_extensible(&body).ok()? else {
        return None;
    };
    Some(*status)
}

#[test]
fn an_unknown_field_of_a_status_is_ignored() {
    // A newer node writes every field that precedes its own.
    let full = NodeStatus {
        notices: NodeNotices {
            power_loss_quarantine_ms: Some(1000),
            ..NodeNotices::default()
        },
        ..status()
    };
    let fields = [fields_of(&full), encode(&Some("unknown"))].concat();
    assert_eq!(decode_status(&fields), Some(full));
}

#[test]
fn an_unknown_field_deep_in_a_status_is_ignored() {
    let vitals = status().vitals;
    let link = [fields_of(&vitals.links[0]), encode(&300_u64)].concat();
    // The unknown field of the first link must not be taken for the beginning of the second.
    let links = vec![link.clone(), link];
    let vitals_fields = encode(&(vitals.late_percent, vitals.slow_disk_percent, links));
    let fields = [fields_before_vitals(), encode(&vitals_fields)].concat();

    let mut expected = status();
    expected.vitals.links.push(vitals.links[0]);
    assert_eq!(decode_status(&fields), Some(expected));
}

#[test]
fn a_status_may_lack_an_optional_field_but_no_other() {
    let mut fields = fields_before_vitals();
    let expected = NodeStatus {
        vitals: NodeVitals::default(),
        ..status()
    };
    assert_eq!(decode_status(&fields), Some(expected));

    fields.pop();
    assert_eq!(decode_status(&fields), None);
}

#[test]
fn an_unknown_field_of_a_request_is_ignored() {
    for request in [
        AdminRequest::NodeStatus,
        AdminRequest::Activity { max_samples: 3 },
    ] {
        let body = encode(&(&request, Some("unknown")));
        assert_eq!(decode_extensible::<AdminRequest<'_>>(&body), Ok(request));
    }
}

/// The number of a variant that no enum of this release has.
const NEW_VARIANT: u8 = 99;

#[test]
fn an_enum_in_a_status_can_gain_a_variant() {
    fn assert_reads_as<T: DeserializeOwned + PartialEq + Debug>(unknown: T) {
        let next_field = 7_u8;
        assert_eq!(
            decode(&[NEW_VARIANT, next_field]),
            Ok((unknown, next_field))
        );
    }
    assert_reads_as(CertKind::Unknown);
    assert_reads_as(ClockHealth::Unknown);
    assert_reads_as(HandOffStep::Unknown);
    assert_reads_as(NodeState::Unknown);
    assert_reads_as(OwnerEligibility::Unknown);
    assert_reads_as(PolicyFileState::Unknown);
    assert_reads_as(ReplicaEligibility::Unknown);
    assert_reads_as(StorageHealth::Unknown);
    assert_reads_as(UnfitReason::Unknown);
}

#[test]
fn nothing_is_entrusted_to_a_member_whose_status_is_unknown() {
    for bytes in [[NEW_VARIANT, 0], [0, NEW_VARIANT]] {
        let status: MemberStatus = decode(&bytes).unwrap();
        assert!(status.is_member());
        assert!(!status.is_draining());
        assert!(!status.may_own_slots());
    }
}
