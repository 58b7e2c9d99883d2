//! A flag that a message got when older programs were there to read it: for `#[serde(with)]` on its last field.
//! In a frame it is there only if it is set, and a message without it is read as one where it is not.

use serde::{Deserialize, Deserializer, Serializer};

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde hands it so")]
pub(super) fn serialize<S: Serializer>(flag: &bool, to: S) -> Result<S::Ok, S::Error> {
    if *flag || to.is_human_readable() {
        to.serialize_bool(*flag)
    } else {
        to.serialize_unit()
    }
}

#[expect(clippy::unnecessary_wraps, reason = "serde wants it so")]
pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
    Ok(bool::deserialize(from).unwrap_or(false))
}

#[cfg(test)]
mod tests {
    use crate::protocol::admin::{AdminResponse, NodeStatus};
    use crate::protocol::frame::{decode, encode};

    #[test]
    fn a_flag_that_is_not_set_changes_no_byte() {
        let [without, with] = [false, true].map(|disk_is_slow| {
            let status = NodeStatus {
                disk_is_slow,
                ..NodeStatus::default()
            };
            let message = AdminResponse::NodeStatus(Box::new(status));
            let mut frame = Vec::new();
            encode(&message, &mut frame).unwrap();
            assert_eq!(decode(&frame[4..]), Ok(message));
            frame.split_off(4)
        });
        assert_eq!(with, [&without[..], &[1]].concat());
    }
}
