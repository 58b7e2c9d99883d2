//! [`Tolerance`]: the share of a limit that a policy gives up, so that replicas can answer from
//! memory.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Limit, LimitKind};

/// The number of equal allowances in a reserve: one for each replica.
pub const ALLOWANCES: u64 = 3;

/// A whole limit, in hundredths of a percent.
const WHOLE: u64 = 10_000;

/// A share of each sliding window, from 0.01 % to 50 %. It is written as in `3%` or `0.5%`.
///
/// The share is the window's *reserve*, and a third of it is each replica's *allowance*. Under
/// `1000/min`, 3 % make allowances of 10, and a key may be denied from its 971st request on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "u16", try_from = "u16")]
pub struct Tolerance {
    basis_points: u16,
}

/// The text or number is not that of a [`Tolerance`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a tolerance is a percentage from 0.01% to 50%, with at most two decimals")]
pub struct InvalidTolerance;

impl Tolerance {
    const MAX_BASIS_POINTS: u16 = 5_000;

    /// The permits that one replica may grant before the key's owner has counted them. Only a
    /// sliding window has any.
    #[inline]
    pub fn allowance(self, limit: Limit) -> u64 {
        if limit.kind() != LimitKind::SlidingWindow {
            return 0;
        }
        limit.permits().saturating_mul(self.basis_points.into()) / (WHOLE * ALLOWANCES)
    }

    /// The permits that every decision leaves unused.
    #[inline]
    pub fn reserve(self, limit: Limit) -> u64 {
        ALLOWANCES * self.allowance(limit)
    }

    /// What decisions may use of `limits`: each of them less its reserve.
    #[cfg(feature = "internals")]
    pub fn usable(self, limits: &super::Limits) -> super::Limits {
        limits.without_reserves(|limit| self.reserve(limit))
    }

    /// The smallest tolerance that gives the sliding window `limit` an allowance, if any does.
    pub fn smallest_for(limit: Limit) -> Option<Self> {
        let basis_points = (WHOLE * ALLOWANCES).div_ceil(limit.permits());
        u16::try_from(basis_points).ok()?.try_into().ok()
    }
}

impl TryFrom<u16> for Tolerance {
    type Error = InvalidTolerance;

    fn try_from(basis_points: u16) -> Result<Self, InvalidTolerance> {
        let is_valid = (1..=Self::MAX_BASIS_POINTS).contains(&basis_points);
        is_valid
            .then_some(Self { basis_points })
            .ok_or(InvalidTolerance)
    }
}

impl From<Tolerance> for u16 {
    fn from(tolerance: Tolerance) -> Self {
        tolerance.basis_points
    }
}

impl FromStr for Tolerance {
    type Err = InvalidTolerance;

    fn from_str(text: &str) -> Result<Self, InvalidTolerance> {
        let number = text.trim().strip_suffix('%').ok_or(InvalidTolerance)?;
        let number = number.trim_end();
        let (whole, decimals) = number.split_once('.').unwrap_or((number, ""));
        if decimals.len() > 2 {
            return Err(InvalidTolerance);
        }
        let basis_points = format!("{whole}{decimals:0<2}").parse::<u16>();
        basis_points.map_err(|_| InvalidTolerance)?.try_into()
    }
}

impl fmt::Display for Tolerance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}%", f64::from(self.basis_points) / 100.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_tolerance_is_read_as_it_is_written() {
        for basis_points in 1..=Tolerance::MAX_BASIS_POINTS {
            let tolerance = Tolerance::try_from(basis_points).unwrap();
            assert_eq!(tolerance.to_string().parse(), Ok(tolerance));
        }
        assert_eq!(" 0.5 % ".parse(), Tolerance::try_from(50));
        for text in [
            "3", "0.03", "%", "0%", "51%", "-3%", "0.001%", "3,5%", "1e1%", "3%%",
        ] {
            assert_eq!(text.parse::<Tolerance>(), Err(InvalidTolerance), "{text}");
        }
    }

    #[test]
    fn the_smallest_tolerance_is_the_first_with_an_allowance() {
        for permits in 1..40_000 {
            let limit = Limit::per_minute(permits);
            let mut all =
                (1..=Tolerance::MAX_BASIS_POINTS).map(|basis_points| Tolerance { basis_points });
            let first = all.find(|tolerance| tolerance.allowance(limit) > 0);
            assert_eq!(Tolerance::smallest_for(limit), first, "{limit}");
        }
    }
}
