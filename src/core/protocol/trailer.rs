//! Carries [`WireDecision::limits`] from a key's owner to the node that writes the HTTP headers.
//!
//! The encoding of a decision is frozen, and has no room for them. So they follow the [`Response`]
//! in its frame, as a *trailer*. Only peers are sent one, and only if their protocol version
//! [allows it](super::hello::has_trailers).

use serde::{Deserialize, Serialize};

use super::bounded;
use super::client::{MAX_BATCH_SIZE, Response, ResponseBody, WireDecision};
use super::frame::{self, FrameError};
use crate::policy::{Limit, Limits, MAX_LIMITS, RawLimit};

/// The limits of those decisions of a response that have any, in order.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Trailer(
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_BATCH_SIZE>")] Vec<Entry>,
);

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    /// The position among the response's decisions. Errors do not count.
    position: usize,
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_LIMITS>")]
    limits: Vec<RawLimit>,
}

impl Trailer {
    /// The trailer of a response that has these `decisions`.
    pub fn new<'a>(decisions: impl Iterator<Item = &'a WireDecision>) -> Self {
        let entries = decisions.enumerate().filter_map(|(position, decision)| {
            let limits = decision.limits.as_ref()?.as_slice();
            let limits = limits.iter().copied().map(RawLimit::from).collect();
            Some(Entry { position, limits })
        });
        Self(entries.collect())
    }

    /// Appends `response` and the trailer to `out` as one frame. A trailer that is empty, or does
    /// not fit, is left out.
    pub fn encode_after(
        &self,
        response: &impl Serialize,
        out: &mut Vec<u8>,
    ) -> Result<(), FrameError> {
        if self.0.is_empty() {
            return frame::encode(response, out);
        }
        frame::encode(&(response, self), out).or_else(|_| frame::encode(response, out))
    }

    fn attach_to(self, body: &mut ResponseBody) {
        let mut entries = self.0.into_iter().peekable();
        for (position, decision) in body.decisions_mut().enumerate() {
            let entry = entries.next_if(|entry| entry.position == position);
            decision.limits = entry.and_then(Entry::into_limits).map(Box::new);
        }
    }
}

impl Entry {
    /// Returns `None` if the limits are invalid.
    fn into_limits(self) -> Option<Limits> {
        let limits: Result<_, _> = self.limits.into_iter().map(Limit::try_from).collect();
        Limits::new(limits.ok()?)
    }
}

/// Decodes the body of a response's frame, with its trailer if it has one.
pub fn decode_response(body: &[u8]) -> Result<Response, FrameError> {
    let (mut response, rest) =
        postcard::take_from_bytes::<Response>(body).map_err(FrameError::Undecodable)?;
    if !rest.is_empty() {
        frame::decode::<Trailer>(rest)?.attach_to(&mut response.body);
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::client::EarlyDecision;
    use crate::protocol::error::WireError;
    use crate::types::Decision;

    fn decision(limits: Option<&str>) -> WireDecision {
        WireDecision {
            limits: limits.map(|text| Box::new(text.parse().unwrap())),
            ..WireDecision::from(&Decision::allow(5, 4))
        }
    }

    fn round_trip(mut body: ResponseBody) -> ResponseBody {
        let trailer = Trailer::new(body.decisions_mut().map(|decision| &*decision));
        let mut out = Vec::new();
        trailer
            .encode_after(&Response { id: 1, body }, &mut out)
            .unwrap();
        decode_response(&out[size_of::<u32>()..]).unwrap().body
    }

    #[test]
    fn each_decision_gets_its_own_limits_back() {
        let quota = decision(Some("5/min, 900/calendar-month"));
        let bucket = decision(Some("1/s burst 5, 3 concurrent"));
        let early = EarlyDecision {
            index: 7,
            result: Ok(bucket.clone()),
        };
        for body in [
            ResponseBody::Done,
            ResponseBody::unreserved(quota.clone()),
            ResponseBody::EarlyDecisions(vec![early]),
            ResponseBody::Decisions(vec![
                Err(WireError::KeyEmpty),
                Ok(quota),
                Ok(decision(None)),
                Ok(bucket),
            ]),
        ] {
            assert_eq!(round_trip(body.clone()), body);
        }
    }

    #[test]
    fn decisions_arrive_even_if_their_limits_do_not_fit() {
        let largest = vec![format!("{0}/day burst {0}", u64::MAX); MAX_LIMITS].join(", ");
        let batch = |limits| ResponseBody::Decisions(vec![Ok(decision(limits)); MAX_BATCH_SIZE]);
        assert_eq!(round_trip(batch(Some(&largest))), batch(None));
    }
}
