//! Durations in messages.

use std::fmt;
use std::time::Duration;

/// Displays a duration in at most two units: `250 ms`, `12.5 s`, `1 min 30 s`, `3 d 17 h`.
///
/// What is left below the second unit is dropped, so this is only for text that people read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HumanDuration(pub Duration);

impl HumanDuration {
    pub const fn from_ms(ms: u64) -> Self {
        Self(Duration::from_millis(ms))
    }
}

impl fmt::Display for HumanDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const UNITS: [(u64, &str); 4] = [(86_400, "d"), (3600, "h"), (60, "min"), (1, "s")];
        let seconds = self.0.as_secs();
        for (&(major, major_unit), &(minor, minor_unit)) in UNITS.iter().zip(&UNITS[1..]) {
            if seconds >= major {
                return match seconds % major / minor {
                    0 => write!(f, "{} {major_unit}", seconds / major),
                    rest => write!(f, "{} {major_unit} {rest} {minor_unit}", seconds / major),
                };
            }
        }

        // Less than a minute.
        match (seconds, self.0.subsec_millis()) {
            (0, ms) => write!(f, "{ms} ms"),
            (seconds, 0) => write!(f, "{seconds} s"),
            (seconds, ms) => {
                let fraction = format!("{ms:03}");
                write!(f, "{seconds}.{} s", fraction.trim_end_matches('0'))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_their_two_largest_units() {
        for (ms, expected) in [
            (0, "0 ms"),
            (999, "999 ms"),
            (1000, "1 s"),
            (12_500, "12.5 s"),
            (1001, "1.001 s"),
            (60_000, "1 min"),
            (90_999, "1 min 30 s"),
            (3_600_000, "1 h"),
            (3_725_000, "1 h 2 min"),
            (321_344_090, "3 d 17 h"),
        ] {
            assert_eq!(HumanDuration::from_ms(ms).to_string(), expected, "{ms}");
        }
    }
}
