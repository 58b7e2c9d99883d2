//! The limits of a policy or a tier as they are written, with the shadow limits among them.

use std::fmt;
use std::str::FromStr;

use super::limit::{Limit, LimitError, LimitKind, Limits, MAX_LIMITS, split_list, strip_shadow};

/// One entry of a [`LimitList`]: `100/min`, or `30/min shadow`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListedLimit {
    /// The limit, without the word `shadow`.
    pub limit: Limit,
    /// Whether it only reports what it would deny.
    pub is_shadow: bool,
}

impl FromStr for ListedLimit {
    type Err = LimitError;

    fn from_str(text: &str) -> Result<Self, LimitError> {
        let stripped = strip_shadow(text);
        let is_shadow = stripped.is_some();
        let limit: Limit = stripped.unwrap_or(text).parse()?;
        if is_shadow && limit.kind() == LimitKind::Concurrency {
            let text = limit.to_string();
            return Err(LimitError::ShadowConcurrency { text });
        }
        Ok(Self { limit, is_shadow })
    }
}

impl fmt::Display for ListedLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.is_shadow { " shadow" } else { "" };
        write!(f, "{}{suffix}", self.limit)
    }
}

/// Up to [`MAX_LIMITS`] enforced limits, and as many shadow limits.
///
/// The enforced limits are those that the list would have without its shadow limits. So a list of
/// nothing but shadow limits enforces nothing:
///
/// ```
/// # use ratelimit_core::policy::{LimitList, Limits};
/// let list: LimitList = "30/min shadow".parse()?;
/// assert_eq!(list.enforced, Limits::UNLIMITED);
/// assert_eq!(list.shadow, Some("30/min".parse()?));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LimitList {
    /// The limits that decide.
    pub enforced: Limits,
    /// The limits that only report what they would deny.
    pub shadow: Option<Limits>,
}

impl LimitList {
    /// Sorts `entries` into enforced and shadow limits.
    ///
    /// # Errors
    /// If there are no entries, or more than [`MAX_LIMITS`] of either kind.
    pub fn new(entries: &[ListedLimit]) -> Result<Self, LimitError> {
        let select = |is_shadow| -> Vec<Limit> {
            let selected = entries.iter().filter(|entry| entry.is_shadow == is_shadow);
            selected.map(|entry| entry.limit).collect()
        };
        let enforced = select(false);
        let shadow = select(true);
        if entries.is_empty() || enforced.len() > MAX_LIMITS {
            let count = enforced.len();
            return Err(LimitError::Count { count });
        }
        if shadow.len() > MAX_LIMITS {
            let count = shadow.len();
            return Err(LimitError::ShadowCount { count });
        }
        Ok(Self {
            enforced: Limits::new(enforced).unwrap_or(Limits::UNLIMITED),
            shadow: Limits::new(shadow),
        })
    }

    /// The enforced limits, and then the shadow limits. Empty for `unlimited` and `blocked`.
    pub fn entries(&self) -> Vec<ListedLimit> {
        if self.enforced == Limits::BLOCKED {
            return Vec::new();
        }
        let shadow = self.shadow.iter().flat_map(Limits::as_slice);
        let enforced = self.enforced.as_slice().iter();
        let listed = |is_shadow| move |&limit: &Limit| ListedLimit { limit, is_shadow };
        let enforced = enforced.map(listed(false));
        enforced.chain(shadow.map(listed(true))).collect()
    }

    /// The text of each entry, or else the word `unlimited` or `blocked`.
    pub fn to_strings(&self) -> Vec<String> {
        match self.entries().as_slice() {
            [] => self.enforced.to_strings(),
            entries => entries.iter().map(ToString::to_string).collect(),
        }
    }
}

impl From<Limits> for LimitList {
    fn from(enforced: Limits) -> Self {
        Self {
            enforced,
            shadow: None,
        }
    }
}

impl FromStr for LimitList {
    type Err = LimitError;

    fn from_str(text: &str) -> Result<Self, LimitError> {
        if let Some(limits) = Limits::from_word(text) {
            return Ok(limits.into());
        }
        let entries = split_list(text).into_iter().map(str::parse);
        Self::new(&entries.collect::<Result<Vec<_>, _>>()?)
    }
}

impl fmt::Display for LimitList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_strings().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shadow_limits_are_set_apart_from_the_enforced_ones() {
        let list: LimitList = "9/s burst 20 SHADOW; 100 per minute,5/calendar-day  shadow"
            .parse()
            .unwrap();
        assert_eq!(list.enforced, "100/min".parse().unwrap());
        assert_eq!(list.shadow, "9/s burst 20, 5/calendar-day".parse().ok());
        assert_eq!(
            list.to_string(),
            "100/min, 9/s burst 20 shadow, 5/calendar-day shadow"
        );
    }

    #[test]
    fn limits_that_cannot_be_on_trial_are_refused_instead_of_enforced_or_dropped() {
        for text in ["30/min shadow", "100/min, 10/s burst 50 Shadow"] {
            let error = text.parse::<Limits>().unwrap_err();
            assert!(matches!(error, LimitError::Shadow { .. }), "{error}");
        }
        for (text, expected) in [
            ("8 concurrent shadow", "cannot be a shadow limit"),
            ("blocked shadow", "must stand alone"),
            ("30/min shadow shadow", "is a shadow limit"),
            ("shadow", "is not a limit"),
        ] {
            let error = text.parse::<LimitList>().unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
