//! Limits, and their syntax.

use std::fmt;
use std::num::NonZeroU64;
use std::str::FromStr;
use std::time::Duration;

/// Maximum number of limits in one policy.
pub const MAX_LIMITS: usize = 4;

/// The number of buckets per window, for limits above 64 permits.
///
/// The oldest bucket counts in full, which wastes at most 1/120 of the limit. A key that uses every
/// bucket takes about 2 kB.
pub const BUCKETS_PER_WINDOW: u64 = 120;

/// Maximum length of a window, in milliseconds: 366 days.
pub const MAX_WINDOW_MS: u64 = 366 * 24 * 3_600_000;

/// Limits up to this many permits use 1 ms buckets, and so are exact to a millisecond.
const MAX_EXACT_PERMITS: u64 = 64;

/// The maximum number of permits granted in any interval of a given length.
///
/// ```
/// use std::time::Duration;
/// use distributed_rate_limiter::policy::Limit;
///
/// assert_eq!(Limit::per_minute(100), "100/min".parse::<Limit>()?);
/// assert_eq!(Limit::per_minute(100), "100 per minute".parse::<Limit>()?);
/// assert_eq!(Limit::new(5, Duration::from_secs(30))?, "5/30s".parse::<Limit>()?);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Limit {
    permits: NonZeroU64,
    window_ms: NonZeroU64,
    /// Derived from the other fields.
    bucket_ms: NonZeroU64,
}

/// Why a [`Limit`] or [`Limits`] could not be created or parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LimitError {
    /// The text is not of the form `PERMITS/WINDOW` or `PERMITS per WINDOW`.
    #[error("`{text}` is not a limit; write permits/window, such as \"100/min\" or \"5/30s\"")]
    Syntax {
        /// The whole input.
        text: String,
    },
    /// The number of permits is not a whole number from 1 to 2^64 - 1.
    #[error("`{text}` is not a number of permits; expected a whole number of at least 1")]
    Permits {
        /// The invalid number.
        text: String,
    },
    /// The window's unit is unknown.
    #[error("`{text}` is not a unit of time; expected ms, s, min, hour or day")]
    Unit {
        /// The invalid unit.
        text: String,
    },
    /// The window is in months or years, which have no fixed length.
    #[error("`{text}` has no fixed length; write the window in days, such as 30day or 365day")]
    CalendarUnit {
        /// The unit.
        text: String,
    },
    /// There are no limits, or more than [`MAX_LIMITS`].
    #[error("expected 1 to {MAX_LIMITS} limits, not {count}")]
    Count {
        /// The number of limits.
        count: usize,
    },
    /// `unlimited` or `blocked` is used where a number of permits is needed.
    #[error("`{text}` must stand alone, as the limit of a configured policy or of an override")]
    NotAlone {
        /// The word.
        text: String,
    },
    /// The window is zero or longer than [`MAX_WINDOW_MS`].
    #[error("the window `{text}` is out of bounds; it must be from 1 ms to 366 days")]
    Window {
        /// The invalid window.
        text: String,
    },
}

/// Time units and their lengths in milliseconds. The first name of each unit is used for display.
pub(crate) const UNITS: &[(&str, u64)] = &[
    ("day", 86_400_000),
    ("hour", 3_600_000),
    ("min", 60_000),
    ("s", 1000),
    ("ms", 1),
    ("d", 86_400_000),
    ("days", 86_400_000),
    ("h", 3_600_000),
    ("hr", 3_600_000),
    ("hours", 3_600_000),
    ("m", 60_000),
    ("minute", 60_000),
    ("minutes", 60_000),
    ("sec", 1000),
    ("second", 1000),
    ("seconds", 1000),
];

impl Limit {
    /// Creates a limit of `permits` in any interval of length `window`.
    ///
    /// A window that is not a whole number of milliseconds is rounded up.
    ///
    /// # Errors
    /// [`LimitError::Permits`] if `permits` is zero; [`LimitError::Window`] if `window` is zero or
    /// longer than 366 days.
    pub fn new(permits: u64, window: Duration) -> Result<Self, LimitError> {
        if permits == 0 {
            let text = permits.to_string();
            return Err(LimitError::Permits { text });
        }
        u64::try_from(window.as_nanos().div_ceil(1_000_000))
            .ok()
            .and_then(|window_ms| Self::from_millis(permits, window_ms))
            .ok_or_else(|| LimitError::Window {
                text: format!("{window:?}"),
            })
    }

    /// Creates a limit of `permits` in any second.
    ///
    /// # Panics
    /// If `permits` is zero. Use [`Limit::new`] for values that are not known to be valid.
    pub const fn per_second(permits: u64) -> Self {
        Self::from_millis(permits, 1000).expect("a limit needs at least one permit")
    }

    /// Creates a limit of `permits` in any minute.
    ///
    /// # Panics
    /// If `permits` is zero. Use [`Limit::new`] for values that are not known to be valid.
    pub const fn per_minute(permits: u64) -> Self {
        Self::from_millis(permits, 60_000).expect("a limit needs at least one permit")
    }

    /// Creates a limit of `permits` in any hour.
    ///
    /// # Panics
    /// If `permits` is zero. Use [`Limit::new`] for values that are not known to be valid.
    pub const fn per_hour(permits: u64) -> Self {
        Self::from_millis(permits, 3_600_000).expect("a limit needs at least one permit")
    }

    /// Creates a limit of `permits` in any 24 hours.
    ///
    /// # Panics
    /// If `permits` is zero. Use [`Limit::new`] for values that are not known to be valid.
    pub const fn per_day(permits: u64) -> Self {
        Self::from_millis(permits, 86_400_000).expect("a limit needs at least one permit")
    }

    /// Like [`Limit::new`], with the window in milliseconds. Returns `None` if the limit is
    /// invalid.
    pub(crate) const fn from_millis(permits: u64, window_ms: u64) -> Option<Self> {
        let bucket_ms = if permits <= MAX_EXACT_PERMITS {
            1
        } else {
            window_ms.div_ceil(BUCKETS_PER_WINDOW)
        };
        match (
            NonZeroU64::new(permits),
            NonZeroU64::new(window_ms),
            NonZeroU64::new(bucket_ms),
        ) {
            (Some(permits), Some(window_ms), Some(bucket_ms))
                if window_ms.get() <= MAX_WINDOW_MS =>
            {
                Some(Self {
                    permits,
                    window_ms,
                    bucket_ms,
                })
            }
            _ => None,
        }
    }

    /// The same limit with [`BUCKETS_PER_WINDOW`] buckets, however few permits it has.
    #[cfg(feature = "server")]
    pub(crate) fn with_wide_buckets(self) -> Self {
        let wide = Self::from_millis(u64::MAX, self.window_ms()).expect("the window is valid");
        Self {
            permits: self.permits,
            ..wide
        }
    }

    /// The number of permits per window. At least 1.
    pub const fn permits(self) -> u64 {
        self.permits.get()
    }

    /// The length of the window.
    pub const fn window(self) -> Duration {
        Duration::from_millis(self.window_ms())
    }

    /// The length of the window in milliseconds. At least 1.
    pub const fn window_ms(self) -> u64 {
        self.window_ms.get()
    }

    /// The bucket width in milliseconds: 1 for up to 64 permits, otherwise the window divided by
    /// [`BUCKETS_PER_WINDOW`], rounded up.
    pub const fn bucket_ms(self) -> u64 {
        self.bucket_ms.get()
    }
}

impl FromStr for Limit {
    type Err = LimitError;

    fn from_str(text: &str) -> Result<Self, LimitError> {
        let syntax_error = || LimitError::Syntax {
            text: text.to_owned(),
        };
        if let Some(limits) = Limits::from_word(text) {
            let text = limits.to_string();
            return Err(LimitError::NotAlone { text });
        }
        let split_at_per = || {
            let at = text.to_ascii_lowercase().find("per")?;
            Some((&text[..at], &text[at + "per".len()..]))
        };
        let parts = text.split_once('/').or_else(split_at_per);
        let (permits, window) = parts.ok_or_else(syntax_error)?;
        let (permits, window) = (permits.trim(), window.trim());
        let permits: u64 = permits
            .replace('_', "")
            .parse()
            .ok()
            .filter(|&permits| permits > 0)
            .ok_or_else(|| LimitError::Permits {
                text: permits.to_owned(),
            })?;
        let digits = window.bytes().take_while(u8::is_ascii_digit).count();
        let (count, unit) = window.split_at(digits);
        let window_error = || LimitError::Window {
            text: window.to_owned(),
        };
        let count: u64 = if digits == 0 {
            1
        } else {
            count.parse().map_err(|_| window_error())?
        };
        let window_ms = count.checked_mul(unit_ms(unit.trim())?);
        let window_ms = window_ms.ok_or_else(window_error)?;
        Self::from_millis(permits, window_ms).ok_or_else(window_error)
    }
}

/// The length of a unit of time. Case is ignored except in abbreviations, where `M` may be a month.
fn unit_ms(unit: &str) -> Result<u64, LimitError> {
    let is = |name: &str| name == unit || (name.len() > 2 && name.eq_ignore_ascii_case(unit));
    if let Some(&(_, ms)) = UNITS.iter().find(|(name, _)| is(name)) {
        return Ok(ms);
    }
    let text = unit.to_owned();
    if ["month", "months", "year", "years"].into_iter().any(is) {
        return Err(LimitError::CalendarUnit { text });
    }
    Err(LimitError::Unit { text })
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, unit_ms) = UNITS
            .iter()
            .find(|(_, ms)| self.window_ms().is_multiple_of(*ms))
            .expect("every window is a whole number of milliseconds");
        match self.window_ms() / unit_ms {
            1 => write!(f, "{}/{unit}", self.permits()),
            count => write!(f, "{}/{count}{unit}", self.permits()),
        }
    }
}

/// What a key may do: one to four limits, all of which a request must pass, or else
/// [`Limits::UNLIMITED`] or [`Limits::BLOCKED`].
///
/// As text, limits are separated by `,`, `;` or `|`, as in the Python library `limits`:
///
/// ```
/// use distributed_rate_limiter::Limits;
///
/// let limits: Limits = "10/s; 1000 per hour".parse()?;
/// assert_eq!(limits.to_string(), "10/s, 1000/hour");
/// assert_eq!("blocked".parse(), Ok(Limits::BLOCKED));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Limits {
    /// Padded with copies of the first entry.
    all: [Limit; MAX_LIMITS],
    len: usize,
    /// Cached, because every check needs it.
    min_permits: u64,
}

impl Limits {
    /// Every request is allowed, and nothing is counted.
    pub const UNLIMITED: Self = Self::uncounted(u64::MAX);

    /// Every request is denied.
    pub const BLOCKED: Self = Self::uncounted(0);

    const fn uncounted(min_permits: u64) -> Self {
        Self {
            all: [Limit::per_second(1); MAX_LIMITS],
            len: 0,
            min_permits,
        }
    }

    fn from_word(text: &str) -> Option<Self> {
        match text.trim().to_ascii_lowercase().as_str() {
            "unlimited" => Some(Self::UNLIMITED),
            "blocked" => Some(Self::BLOCKED),
            _ => None,
        }
    }

    /// Returns `None` if `limits` is empty or has more than [`MAX_LIMITS`] entries.
    pub fn new(limits: Vec<Limit>) -> Option<Self> {
        if limits.len() > MAX_LIMITS {
            return None;
        }
        let mut set = Self::from(*limits.first()?);
        set.len = limits.len();
        for (entry, limit) in set.all.iter_mut().zip(limits) {
            *entry = limit;
            set.min_permits = set.min_permits.min(limit.permits());
        }
        Some(set)
    }

    /// Returns `false` for [`Limits::UNLIMITED`] and [`Limits::BLOCKED`], which decide without
    /// counting.
    #[inline]
    pub const fn is_counted(&self) -> bool {
        self.len > 0
    }

    /// The limits, in their original order. Empty unless [`Limits::is_counted`].
    pub fn as_slice(&self) -> &[Limit] {
        &self.all[..self.len]
    }

    /// The text of each limit, or else the word `unlimited` or `blocked`.
    pub fn to_strings(&self) -> Vec<String> {
        match self.as_slice() {
            [] => vec![self.to_string()],
            limits => limits.iter().map(ToString::to_string).collect(),
        }
    }

    /// The permits of the smallest limit. A higher cost can never be granted.
    pub fn min_permits(&self) -> u64 {
        self.min_permits
    }

    /// The limit with the fewest permits. A tie goes to the longest window.
    pub fn smallest(&self) -> Limit {
        let rank = |limit: &Limit| (limit.permits(), std::cmp::Reverse(limit.window_ms()));
        self.all.into_iter().min_by_key(rank).unwrap_or(self.all[0])
    }

    /// The longest of the windows, in milliseconds.
    pub fn longest_window_ms(&self) -> u64 {
        let windows = self.as_slice().iter().map(|limit| limit.window_ms());
        windows.max().unwrap_or(1)
    }
}

impl From<Limit> for Limits {
    fn from(limit: Limit) -> Self {
        Self {
            all: [limit; MAX_LIMITS],
            len: 1,
            min_permits: limit.permits(),
        }
    }
}

impl FromStr for Limits {
    type Err = LimitError;

    fn from_str(text: &str) -> Result<Self, LimitError> {
        if let Some(limits) = Self::from_word(text) {
            return Ok(limits);
        }
        let parts = text.split([',', ';', '|']).map(str::trim);
        let limits = parts.map(str::parse).collect::<Result<Vec<Limit>, _>>()?;
        let count = limits.len();
        Self::new(limits).ok_or(LimitError::Count { count })
    }
}

impl fmt::Display for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::UNLIMITED {
            return f.write_str("unlimited");
        }
        if *self == Self::BLOCKED {
            return f.write_str("blocked");
        }
        for (index, limit) in self.as_slice().iter().enumerate() {
            if index > 0 {
                f.write_str(", ")?;
            }
            limit.fmt(f)?;
        }
        Ok(())
    }
}
