//! Tests that span several protocol modules, and helpers for golden vectors.

mod framing;
mod golden;
mod peer_golden;
mod peer_limits;

use std::fmt::Debug;

use serde::{Deserialize, Serialize};

use super::frame::{decode, encode};

pub(super) fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

/// Asserts that `message` encodes to the hex string `golden`, and decodes back to itself.
pub(super) fn assert_golden<T>(message: &T, golden: &str)
where
    T: Serialize + for<'a> Deserialize<'a> + PartialEq + Debug,
{
    let mut frame = Vec::new();
    encode(message, &mut frame).unwrap();
    assert_eq!(hex(&frame), golden, "{message:?}");
    assert_eq!(decode::<T>(&frame[4..]).as_ref(), Ok(message));
}
