//! Requests in wire form. A request is encoded once, however often it is sent.

use std::time::Duration;

use bytes::Bytes;
use ratelimit_core::api::{Error, new_error};
use ratelimit_core::protocol::batch::{CheckKind, encode_checks};
use ratelimit_core::protocol::client::{CheckRequest, MAX_BATCH_SIZE, RequestBody};
use ratelimit_core::protocol::frame::MAX_FRAME_BYTES;

/// An upper bound on an encoded check: policy name (64), key (256), four inline limits and a cost.
pub(crate) const MAX_CHECK_BYTES: usize = 512;

/// An upper bound on the varints that precede a frame's checks: id, deadline, kind and count.
const MAX_HEADER_BYTES: usize = 32;

/// The maximum total size of the checks in one frame.
pub(super) const MAX_BATCH_BYTES: usize = MAX_FRAME_BYTES - MAX_HEADER_BYTES;

/// Encodes `check` into `buffer`. This cannot fail for a valid policy name and key.
pub(crate) fn encode_check<'b>(
    check: &CheckRequest<'_>,
    buffer: &'b mut [u8; MAX_CHECK_BYTES],
) -> Result<&'b [u8], Error> {
    match postcard::to_slice(check, buffer) {
        Ok(bytes) => Ok(bytes),
        Err(error) => Err(unencodable(&error)),
    }
}

fn unencodable(error: &impl std::fmt::Display) -> Error {
    new_error::malformed(error.to_string()).into()
}

/// An encoded [`RequestBody`]. Cheap to clone.
#[derive(Debug, Clone)]
pub struct EncodedRequest {
    body: Bytes,
    checks: usize,
    wait: Option<Duration>,
}

impl EncodedRequest {
    /// Encodes any request other than checks and peeks, for which there is [`EncodedChecks`].
    ///
    /// # Errors
    /// Fails if the request does not fit a frame.
    pub fn command(body: &RequestBody<'_>) -> Result<Self, Error> {
        let wait = body
            .as_wait()
            .map(|(waiter, _)| Duration::from_millis(waiter.wait_ms.into()));
        let body = postcard::to_vec(body).map_err(|error| unencodable(&error))?;
        // The node would close the stream, and with it the requests of other callers.
        if body.len() > MAX_BATCH_BYTES {
            let reason = format!("it is longer than {MAX_BATCH_BYTES} bytes");
            return Err(new_error::malformed(reason).into());
        }
        Ok(Self {
            body: body.into(),
            checks: usize::from(wait.is_none()),
            wait,
        })
    }

    #[cfg(test)]
    pub(super) const fn from_parts(body: Bytes, checks: usize) -> Self {
        Self {
            body,
            checks,
            wait: None,
        }
    }

    /// Returns the encoded bytes.
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// Returns how much the request counts against the node's in-flight limit: 0 for a waiter, and
    /// otherwise at least 1.
    pub const fn checks(&self) -> usize {
        self.checks
    }

    /// Returns how long the request may wait for its turn, if it is a waiter.
    pub const fn wait(&self) -> Option<Duration> {
        self.wait
    }
}

/// Accumulates as many encoded checks as fit into one request.
#[derive(Debug, Clone, Default)]
pub struct EncodedChecks {
    bytes: Vec<u8>,
    count: usize,
}

impl EncodedChecks {
    /// Appends a check, or returns `false` if it does not fit.
    pub fn push(&mut self, check: &CheckRequest<'_>) -> bool {
        let mut buffer = [0; MAX_CHECK_BYTES];
        let Ok(check) = encode_check(check, &mut buffer) else {
            return false;
        };
        if self.count == MAX_BATCH_SIZE || self.bytes.len() + check.len() > MAX_BATCH_BYTES {
            return false;
        }
        self.bytes.extend_from_slice(check);
        self.count += 1;
        true
    }

    /// Decodes the checks, in the order in which they were pushed.
    pub fn decode(&self) -> Vec<CheckRequest<'_>> {
        let mut remaining = self.bytes.as_slice();
        let mut checks = Vec::with_capacity(self.count);
        while let Ok((check, tail)) = postcard::take_from_bytes(remaining) {
            checks.push(check);
            remaining = tail;
        }
        checks
    }

    /// Builds a check request, or a peek request if `peek` is set.
    pub fn to_request(&self, peek: bool) -> EncodedRequest {
        let kind = if peek {
            CheckKind::Peek
        } else {
            CheckKind::Check
        };
        let mut body = Vec::with_capacity(MAX_HEADER_BYTES + self.bytes.len());
        encode_checks(kind, self.count, &self.bytes, &mut body);
        EncodedRequest {
            body: body.into(),
            checks: self.count.max(1),
            wait: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_core::protocol::client::{Namespace, PolicyKey, PolicyRef};

    use super::*;

    #[test]
    fn the_largest_valid_check_fits_the_buffer() {
        let name = "n".repeat(64);
        let key = "k".repeat(256);
        let largest = CheckRequest::new(
            PolicyKey {
                policy: PolicyRef::Inline {
                    namespace: Namespace::Native,
                    name: &name,
                    limits: vec![ratelimit_core::policy::RawLimit::window(u64::MAX, u64::MAX); 4],
                },
                key: &key,
            },
            u64::MAX,
        );
        assert!(encode_check(&largest, &mut [0; MAX_CHECK_BYTES]).is_ok());
    }

    #[test]
    fn encoded_checks_match_the_protocol_encoding() {
        let checks = [("a", 1), ("b", 300)].map(|(key, n)| CheckRequest::named("api", key, n));
        let mut encoded = EncodedChecks::default();
        assert!(checks.iter().all(|check| encoded.push(check)));
        for (peek, body) in [
            (false, RequestBody::Check(checks.to_vec())),
            (true, RequestBody::Peek(checks.to_vec())),
        ] {
            let expected = postcard::to_vec(&body).unwrap();
            assert_eq!(encoded.to_request(peek).body(), expected);
        }
    }
}
