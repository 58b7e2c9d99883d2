//! How often a peer was not reached, when that is told, and what to do about it.

use quinn::ConnectionError;

use super::dial::PeerDialError;
use crate::transport::{ALERT_CERT_EXPIRED, CERT_EXPIRED_HINT, tls_alert};

/// After how many attempts in vain it is told that a peer cannot be reached, and after how many more it is
/// told again: a few seconds, and some minutes.
pub(super) const FAILURES_BEFORE_WARNING: u32 = 4;
const FAILURES_BETWEEN_WARNINGS: u32 = 100;

/// Attempts in vain since a peer was reached last.
#[derive(Debug, Default)]
pub(super) struct DialFailures {
    pub(super) count: u32,
    /// What there was to do, as told last.
    logged_advice: &'static str,
    /// For how many attempts on end there has been something else to do.
    changed_streak: u32,
}

impl DialFailures {
    /// Counts one more. Gives what to do about it if that is to be told now: now and then, and once it has
    /// been something else than told last for some attempts on end.
    pub(super) fn record(&mut self, error: &PeerDialError) -> Option<&'static str> {
        let Some(advice) = advice(error) else {
            *self = Self::default();
            return None;
        };
        self.count = self.count.saturating_add(1);
        self.changed_streak = if advice == self.logged_advice {
            0
        } else {
            self.changed_streak.saturating_add(1)
        };
        if self.changed_streak != FAILURES_BEFORE_WARNING
            && self.count % FAILURES_BETWEEN_WARNINGS != FAILURES_BEFORE_WARNING
        {
            return None;
        }
        (self.logged_advice, self.changed_streak) = (advice, 0);
        Some(advice)
    }
}

/// What to do so that a peer that runs is reached. None for one that refuses this node, or is refused by it:
/// it is where it says, and why it is refused is told as such.
fn advice(error: &PeerDialError) -> Option<&'static str> {
    Some(match error {
        PeerDialError::RejectedByPeer { .. } | PeerDialError::PeerRejected { .. } => return None,
        PeerDialError::Resolve { .. } => {
            "see that the name in its --advertise is known to the name service here"
        }
        PeerDialError::Timeout { .. } => {
            "if it runs, let UDP pass from here to there, or set its --advertise to where it is"
        }
        PeerDialError::ConnectionFailed { source, .. }
            if tls_alert(source) == Some(ALERT_CERT_EXPIRED) =>
        {
            CERT_EXPIRED_HINT
        }
        PeerDialError::ConnectionFailed { source, .. } => match **source {
            ConnectionError::TransportError(_) => {
                "give it a certificate of the cluster's authority for the host in its --advertise"
            }
            ConnectionError::ConnectionClosed(_) | ConnectionError::ApplicationClosed(_) => {
                "it does not take the connection: see its log, and the certificate of this node"
            }
            ConnectionError::VersionMismatch
            | ConnectionError::Reset
            | ConnectionError::TimedOut
            | ConnectionError::LocallyClosed
            | ConnectionError::CidsExhausted => "see its log, and the network between the two",
        },
        PeerDialError::Transport(_) => "the cause is on this machine",
        PeerDialError::Connect { .. }
        | PeerDialError::Protocol { .. }
        | PeerDialError::WrongNode { .. } => {
            "if it runs, set its --advertise to an address that leads to it from here"
        }
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use quinn::{ConnectionClose, TransportErrorCode};

    use super::*;
    use crate::cluster::gossip::identity::Address;
    use crate::protocol::peer::PeerRejection;

    fn address() -> Address {
        Address::new("node-b:7400").unwrap()
    }

    fn unresolved() -> PeerDialError {
        PeerDialError::Resolve {
            address: address(),
            source: std::io::ErrorKind::NotFound.into(),
        }
    }

    fn silent() -> PeerDialError {
        PeerDialError::Timeout {
            address: address(),
            at: Ipv4Addr::LOCALHOST.into(),
        }
    }

    /// At which of so many attempts in vain it is told what to do.
    fn told(misses: &mut DialFailures, error: &PeerDialError, attempts: u32) -> Vec<u32> {
        let told = (1..=attempts).filter(|_| misses.record(error).is_some());
        told.collect()
    }

    #[test]
    fn a_certificate_that_is_refused_for_its_time_may_be_a_wrong_clock() {
        let error_code = TransportErrorCode::crypto(45);
        let told = ConnectionClose {
            error_code,
            frame_type: None,
            reason: "certificate not valid yet".into(),
        };
        for source in [
            ConnectionError::TransportError(error_code.into()),
            ConnectionError::ConnectionClosed(told),
        ] {
            let error = PeerDialError::ConnectionFailed {
                address: address(),
                at: Ipv4Addr::LOCALHOST.into(),
                source: Box::new(source),
            };
            assert_eq!(advice(&error), Some(CERT_EXPIRED_HINT));
        }
    }

    #[test]
    fn what_to_do_is_told_again_once_it_is_something_else() {
        let mut misses = DialFailures::default();
        assert_eq!(told(&mut misses, &unresolved(), 20), [4]);
        assert_eq!(told(&mut misses, &silent(), 20), [4]);
        // A name that is known now and then.
        for _ in 0..20 {
            assert!(misses.record(&unresolved()).is_none());
            assert!(misses.record(&silent()).is_none());
        }
        assert_eq!(told(&mut misses, &silent(), 120), [24]);
        let refused = PeerDialError::RejectedByPeer {
            address: address(),
            refusal: PeerRejection::DuplicateNodeId,
        };
        assert!(misses.record(&refused).is_none());
        assert_eq!(misses.count, 0);
    }
}
