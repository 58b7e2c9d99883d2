//! Estimates the memory that the input of a connection without a token takes. hyper does not say
//! what it buffers, so this assumes the worst.

use super::streams::HEADER_OVERHEAD_BYTES;
use crate::admission::preauth::ALLOWANCE_BYTES;

/// How an HTTP/2 connection starts (RFC 9113, section 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0";

/// A buffer can be twice as large as its content.
const BUFFER_FACTOR: usize = 2;

#[derive(Debug, Default)]
pub(super) struct InputMemory {
    /// Whether the first bytes differ from [`HTTP2_PREFACE`].
    is_http1: bool,
    received: usize,
    /// The bytes at the start of the input that certainly belong to answered requests.
    answered: usize,
    /// The most bytes that have been unanswered at once. Buffers are reused, but do not shrink.
    peak_unanswered: usize,
    received_when_last_idle: usize,
    has_request_since_idle: bool,
}

impl InputMemory {
    pub(super) const fn is_http1(&self) -> bool {
        self.is_http1
    }

    pub(super) fn record_input(&mut self, input: &[u8]) {
        let preface = HTTP2_PREFACE.get(self.received..).unwrap_or_default();
        let mut pairs = preface.iter().zip(input);
        self.is_http1 |= pairs.any(|(expected, byte)| expected != byte);
        self.received += input.len();
        self.peak_unanswered = self.peak_unanswered.max(self.received - self.answered);
    }

    pub(super) const fn record_request(&mut self) {
        self.has_request_since_idle = true;
    }

    /// Records that the responses to all complete requests have been sent.
    ///
    /// The latest input may end in half a head, so it stays unanswered. But heads do not interleave,
    /// so a request proves that all the heads that began before it are complete.
    pub(super) const fn record_idle(&mut self) {
        if self.has_request_since_idle {
            self.answered = self.received_when_last_idle;
        }
        self.has_request_since_idle = false;
        self.received_when_last_idle = self.received;
    }

    pub(super) const fn max_bytes(&self) -> usize {
        if self.is_http1 {
            self.peak_unanswered * BUFFER_FACTOR
        } else {
            // Each byte can have become a header.
            self.peak_unanswered * HEADER_OVERHEAD_BYTES + self.max_pinned_bytes()
        }
    }

    /// Whether the client should reconnect, so that even a health checker stays within its allowance.
    /// That takes hundreds of ordinary HTTP/2 requests.
    pub(super) const fn needs_new_connection(&self) -> bool {
        !self.is_http1 && self.max_pinned_bytes() > ALLOWANCE_BYTES / 2
    }

    /// An entry of the HPACK table keeps alive the whole buffer in which it arrived, even after its
    /// request has been answered.
    const fn max_pinned_bytes(&self) -> usize {
        self.answered * BUFFER_FACTOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn http2() -> InputMemory {
        let mut memory = InputMemory::default();
        memory.record_input(HTTP2_PREFACE);
        memory
    }

    #[test]
    fn a_health_checker_is_asked_to_reconnect_before_it_outgrows_its_allowance() {
        let mut memory = http2();
        while !memory.needs_new_connection() {
            memory.record_input(&[0; 100]);
            memory.record_request();
            memory.record_idle();
            assert!(memory.max_bytes() < ALLOWANCE_BYTES);
        }
    }

    #[test]
    fn a_head_that_trickles_in_behind_an_answered_request_is_charged_in_full() {
        let mut memory = http2();
        memory.record_request();
        for _ in 0..10 {
            memory.record_input(&[0; 100]);
            memory.record_idle();
        }
        assert!(memory.max_bytes() >= 1000 * HEADER_OVERHEAD_BYTES);
    }
}
