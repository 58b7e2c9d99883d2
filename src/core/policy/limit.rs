//! Limits, and their syntax.

use std::cmp::Reverse;
use std::fmt;
use std::num::NonZeroU64;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use strum::{IntoStaticStr, VariantArray};

use super::calendar::CalendarPeriod;
use crate::types::HumanDuration;

/// Maximum number of enforced limits in one policy or tier. It may have as many shadow limits.
pub const MAX_LIMITS: usize = 4;

/// The number of buckets per window, for limits above 64 permits.
///
/// The oldest bucket counts in full, which wastes at most 1/120 of the limit. A key that uses every
/// bucket takes about 2 kB.
pub const BUCKETS_PER_WINDOW: u64 = 120;

/// Maximum length of a window, in milliseconds: 366 days.
pub const MAX_WINDOW_MS: u64 = 366 * 24 * 3_600_000;

/// The longest time for which a client may spend leased permits, in milliseconds.
pub const MAX_LEASE_MS: u64 = 1000;

/// Limits up to this many permits use 1 ms buckets, and so are exact to a millisecond.
const MAX_EXACT_PERMITS: u64 = 64;

/// The highest concurrency limit, and the most open reservations that any key can have.
pub const MAX_CONCURRENT: u64 = 16_384;

/// The longest time to live of a reservation: one day.
pub const MAX_RESERVATION_TTL: Duration = Duration::from_hours(24);

/// One limit on a key's requests.
///
/// | text | kind | guarantee |
/// |---|---|---|
/// | `100/min` | sliding window | at most 100 permits in any minute |
/// | `10/s burst 50` | token bucket | at most 50 + 10 × (d + 0.001) in any d seconds |
/// | `10000/calendar-month` | calendar quota | at most 10,000 in each month |
/// | `8 concurrent` | concurrency | at most 8 open reservations at any moment |
///
/// ```
/// use std::time::Duration;
/// # use ratelimit_core::policy::{CalendarPeriod, Limit};
///
/// assert_eq!(Limit::per_minute(100), "100/min".parse()?);
/// assert_eq!(Limit::per_minute(100), "100 per minute".parse()?);
/// assert_eq!(Limit::new(5, Duration::from_secs(30))?, "5/30s".parse()?);
/// assert_eq!(Limit::token_bucket(10, Duration::from_secs(1), 50)?, "10/s burst 50".parse()?);
/// assert_eq!(Limit::calendar(500, CalendarPeriod::Day)?, "500/calendar-day".parse()?);
/// assert_eq!(Limit::concurrent(8)?, "8 concurrent".parse()?);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Limit {
    permits: NonZeroU64,
    window_ms: u64,
    /// Derived from the other fields. 1 unless this is a sliding window.
    bucket_ms: NonZeroU64,
    algorithm: Algorithm,
}

/// The type of a [`Limit`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[derive(IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub enum LimitKind {
    /// A number of permits in any interval of a given length.
    #[default]
    SlidingWindow,
    /// A steady rate, with an allowance for bursts.
    TokenBucket,
    /// A number of permits in each calendar period.
    CalendarQuota,
    /// A number of open reservations.
    Concurrency,
}

impl LimitKind {
    /// The inverse of [`Self::as_str`].
    #[cfg(feature = "internals")]
    pub fn from_name(name: &str) -> Option<Self> {
        let mut kinds = Self::VARIANTS.iter().copied();
        kinds.find(|kind| kind.as_str() == name)
    }

    /// The name used in JSON and in metric labels.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// A [`LimitKind`] with its parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub enum Algorithm {
    /// A sliding window, whose length is [`Limit::window`].
    SlidingWindow,
    /// A token bucket, whose burst is [`Limit::permits`].
    TokenBucket(RefillRate),
    /// A quota for each such period.
    CalendarQuota(CalendarPeriod),
    /// A limit on open reservations.
    Concurrency,
}

/// A token bucket regains `permits` in every `period_ms`, evenly spread.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RefillRate {
    /// The permits per period.
    pub permits: NonZeroU64,
    /// The length of the period, in milliseconds.
    pub period_ms: NonZeroU64,
}

/// The wire form of a [`Limit`]. Its numbers have not been validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[expect(missing_docs, reason = "internal")]
pub enum RawLimit {
    SlidingWindow {
        permits: u64,
        window_ms: u64,
    },
    TokenBucket {
        permits: u64,
        period_ms: u64,
        burst: u64,
    },
    CalendarQuota {
        permits: u64,
        period: CalendarPeriod,
    },
    Concurrency {
        permits: u64,
    },
}

impl RawLimit {
    /// A sliding window.
    pub const fn window(permits: u64, window_ms: u64) -> Self {
        Self::SlidingWindow { permits, window_ms }
    }
}

impl From<Limit> for RawLimit {
    fn from(limit: Limit) -> Self {
        let permits = limit.permits();
        match limit.algorithm {
            Algorithm::SlidingWindow => Self::window(permits, limit.window_ms),
            Algorithm::TokenBucket(rate) => Self::TokenBucket {
                permits: rate.permits.get(),
                period_ms: rate.period_ms.get(),
                burst: permits,
            },
            Algorithm::CalendarQuota(period) => Self::CalendarQuota { permits, period },
            Algorithm::Concurrency => Self::Concurrency { permits },
        }
    }
}

impl TryFrom<RawLimit> for Limit {
    type Error = LimitError;

    fn try_from(raw: RawLimit) -> Result<Self, LimitError> {
        match raw {
            RawLimit::SlidingWindow { permits, window_ms } => {
                match Self::from_millis(permits, window_ms) {
                    Some(limit) => Ok(limit),
                    // This fails too, and says why.
                    None => Self::new(permits, Duration::from_millis(window_ms)),
                }
            }
            RawLimit::TokenBucket {
                permits,
                period_ms,
                burst,
            } => Self::token_bucket(permits, Duration::from_millis(period_ms), burst),
            RawLimit::CalendarQuota { permits, period } => Self::calendar(permits, period),
            RawLimit::Concurrency { permits } => Self::concurrent(permits),
        }
    }
}

/// Why a [`Limit`] or [`Limits`] could not be created or parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LimitError {
    /// The text has none of the forms of a [`Limit`].
    #[error(
        "`{text}` is not a limit; write one like \"100/min\", \"10/s burst 50\", \
         \"1000/calendar-day\" or \"8 concurrent\""
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Syntax {
        /// The whole input.
        text: String,
    },
    /// The number of permits is not a whole number from 1 to 2^64 - 1.
    #[error("`{text}` is not a number of permits; expected a whole number of at least 1")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Permits {
        /// The invalid number.
        text: String,
    },
    /// A number has thousands separators. They are not accepted, because commas separate limits.
    #[error("`{text}` has a comma in a number; write `{suggestion}`")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    ThousandsSeparator {
        /// The invalid limit.
        text: String,
        /// The same limit without commas.
        suggestion: String,
    },
    /// The window's unit is unknown.
    #[error("`{text}` is not a unit of time; expected ms, s, min, hour, day or week")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Unit {
        /// The invalid unit.
        text: String,
    },
    /// The window is in months or years, which have no fixed length.
    #[error(
        "`{text}` has no fixed length; write {days}day for a sliding window, or calendar-{period} \
         for a quota that resets each {period}"
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    CalendarUnit {
        /// The unit.
        text: String,
        /// `month` or `year`.
        period: &'static str,
        /// Its usual length in days.
        days: u32,
    },
    /// The period of a calendar quota is unknown.
    #[error(
        "`{text}` is not a calendar period; expected calendar-minute, calendar-hour, calendar-day, \
         calendar-week, calendar-month or calendar-year"
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    CalendarPeriod {
        /// The invalid period.
        text: String,
    },
    /// A calendar quota or a concurrency limit has a burst.
    #[error("`{text}` cannot have a burst; only a rate can, as in \"10/s burst 50\"")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Burst {
        /// The part before `burst`.
        text: String,
    },
    /// An empty token bucket would take longer than [`MAX_WINDOW_MS`] to refill.
    #[error("a burst of {burst} takes more than 366 days to refill; lower it, or raise the rate")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Refill {
        /// The burst.
        burst: u64,
    },
    /// A concurrency limit is higher than [`MAX_CONCURRENT`].
    #[error("a concurrency limit can be at most {MAX_CONCURRENT}, not {permits}")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Concurrency {
        /// The limit.
        permits: u64,
    },
    /// There are no limits, or more than [`MAX_LIMITS`].
    #[error("expected 1 to {MAX_LIMITS} limits, not {count}")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Count {
        /// The number of limits.
        count: usize,
    },
    /// `unlimited` or `blocked` is used where a number of permits is needed.
    #[error("`{text}` must stand alone, as the limit of a configured policy or of an override")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    NotAlone {
        /// The word.
        text: String,
    },
    /// A shadow limit is used where only enforced limits can be.
    #[error(
        "`{text}` is a shadow limit, which only the limits of a policy or of a tier in limits.toml \
         can have; move it there, or remove `shadow` to enforce it"
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Shadow {
        /// The limit, with the word `shadow`.
        text: String,
    },
    /// A concurrency limit is marked as a shadow limit.
    #[error(
        "`{text}` cannot be a shadow limit; try it in a policy of its own, with `shadow = true`"
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    ShadowConcurrency {
        /// The limit.
        text: String,
    },
    /// There are more than [`MAX_LIMITS`] shadow limits.
    #[error("expected at most {MAX_LIMITS} shadow limits, not {count}")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    ShadowCount {
        /// The number of shadow limits.
        count: usize,
    },
    /// The window is zero or longer than [`MAX_WINDOW_MS`].
    #[error("the window `{text}` is out of bounds; it must be from 1 ms to 366 days")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Window {
        /// The invalid window.
        text: String,
    },
}

/// The characters between the limits of a list.
const SEPARATORS: [char; 3] = [',', ';', '|'];

/// Time units and their lengths in milliseconds. The first name of each unit is used for display.
pub const UNITS: &[(&str, u64)] = &[
    ("week", 604_800_000),
    ("day", 86_400_000),
    ("hour", 3_600_000),
    ("min", 60_000),
    ("s", 1000),
    ("ms", 1),
    ("w", 604_800_000),
    ("weeks", 604_800_000),
    ("d", 86_400_000),
    ("days", 86_400_000),
    ("h", 3_600_000),
    ("hr", 3_600_000),
    ("hrs", 3_600_000),
    ("hours", 3_600_000),
    ("m", 60_000),
    ("mins", 60_000),
    ("minute", 60_000),
    ("minutes", 60_000),
    ("sec", 1000),
    ("secs", 1000),
    ("second", 1000),
    ("seconds", 1000),
    ("millisecond", 1),
    ("milliseconds", 1),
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
        nonzero(permits)?;
        u64::try_from(window.as_nanos().div_ceil(1_000_000))
            .ok()
            .and_then(|window_ms| Self::from_millis(permits, window_ms))
            .ok_or_else(|| LimitError::Window {
                text: HumanDuration(window).to_string(),
            })
    }

    /// Creates a token bucket that holds `burst` permits, and regains `permits` in every `period`.
    ///
    /// # Errors
    /// As for [`Limit::new`]; [`LimitError::Permits`] if `burst` is zero; [`LimitError::Refill`] if
    /// an empty bucket would take more than 366 days to refill.
    pub fn token_bucket(permits: u64, period: Duration, burst: u64) -> Result<Self, LimitError> {
        let period_ms = Self::new(permits, period)?.window_ms;
        let refill_ms = (u128::from(burst) * u128::from(period_ms)).div_ceil(permits.into());
        let refill_ms = u64::try_from(refill_ms).ok();
        let rate = RefillRate {
            permits: nonzero(permits)?,
            period_ms: nonzero(period_ms)?,
        };
        match refill_ms.filter(|&ms| ms <= MAX_WINDOW_MS) {
            Some(ms) => Self::with_algorithm(burst, ms, Algorithm::TokenBucket(rate)),
            None => Err(LimitError::Refill { burst }),
        }
    }

    /// Creates a quota of `permits` in each calendar `period`.
    ///
    /// # Errors
    /// [`LimitError::Permits`] if `permits` is zero.
    pub fn calendar(permits: u64, period: CalendarPeriod) -> Result<Self, LimitError> {
        let algorithm = Algorithm::CalendarQuota(period);
        Self::with_algorithm(permits, period.nominal_ms(), algorithm)
    }

    /// Creates a limit of `permits` open reservations, whatever their costs.
    ///
    /// # Errors
    /// [`LimitError::Permits`] if `permits` is zero; [`LimitError::Concurrency`] if it exceeds
    /// [`MAX_CONCURRENT`].
    pub fn concurrent(permits: u64) -> Result<Self, LimitError> {
        if permits > MAX_CONCURRENT {
            return Err(LimitError::Concurrency { permits });
        }
        Self::with_algorithm(permits, 0, Algorithm::Concurrency)
    }

    fn with_algorithm(
        permits: u64,
        window_ms: u64,
        algorithm: Algorithm,
    ) -> Result<Self, LimitError> {
        Ok(Self {
            permits: nonzero(permits)?,
            window_ms,
            bucket_ms: NonZeroU64::MIN,
            algorithm,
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
    pub const fn from_millis(permits: u64, window_ms: u64) -> Option<Self> {
        let bucket_ms = if permits <= MAX_EXACT_PERMITS {
            1
        } else {
            window_ms.div_ceil(BUCKETS_PER_WINDOW)
        };
        match (NonZeroU64::new(permits), NonZeroU64::new(bucket_ms)) {
            (Some(permits), Some(bucket_ms)) if 0 < window_ms && window_ms <= MAX_WINDOW_MS => {
                Some(Self {
                    permits,
                    window_ms,
                    bucket_ms,
                    algorithm: Algorithm::SlidingWindow,
                })
            }
            _ => None,
        }
    }

    /// The type of the limit.
    pub const fn kind(self) -> LimitKind {
        match self.algorithm {
            Algorithm::SlidingWindow => LimitKind::SlidingWindow,
            Algorithm::TokenBucket(_) => LimitKind::TokenBucket,
            Algorithm::CalendarQuota(_) => LimitKind::CalendarQuota,
            Algorithm::Concurrency => LimitKind::Concurrency,
        }
    }

    /// The type of the limit, with its refill rate or its period.
    pub const fn algorithm(self) -> Algorithm {
        self.algorithm
    }

    /// The period, if this is a calendar quota.
    pub const fn calendar_period(self) -> Option<CalendarPeriod> {
        match self.algorithm {
            Algorithm::CalendarQuota(period) => Some(period),
            _ => None,
        }
    }

    /// The permits that an unused key has: those of a window or period, a token bucket's burst, or
    /// the number of concurrent reservations. At least 1.
    pub const fn permits(self) -> u64 {
        self.permits.get()
    }

    /// The length of a sliding window, the time that an empty token bucket takes to refill, or the
    /// length of a calendar period (31 days for a month, 366 for a year). Zero for a concurrency
    /// limit.
    pub const fn window(self) -> Duration {
        Duration::from_millis(self.window_ms())
    }

    /// [`Limit::window`] in milliseconds.
    pub const fn window_ms(self) -> u64 {
        self.window_ms
    }

    /// The bucket width of a sliding window in milliseconds: 1 for up to 64 permits, otherwise the
    /// window divided by [`BUCKETS_PER_WINDOW`], rounded up. 1 for other limits.
    #[cfg(feature = "internals")]
    pub const fn bucket_ms(self) -> u64 {
        self.bucket_ms.get()
    }

    /// An upper bound on how long a grant counts towards the limit.
    #[cfg(feature = "internals")]
    fn lifetime_ms(self) -> u64 {
        /// Covers a change of daylight saving time, and the error of the wall clock.
        const MAX_CALENDAR_MARGIN_MS: u64 = 2 * 3_600_000;
        match self.algorithm {
            Algorithm::SlidingWindow | Algorithm::TokenBucket(_) => self.window_ms,
            Algorithm::CalendarQuota(_) => {
                let margin_ms = MAX_CALENDAR_MARGIN_MS.min(2 * self.window_ms);
                MAX_WINDOW_MS.min(self.window_ms + margin_ms)
            }
            Algorithm::Concurrency => MAX_RESERVATION_TTL.as_secs() * 1000,
        }
    }
}

fn nonzero(permits: u64) -> Result<NonZeroU64, LimitError> {
    NonZeroU64::new(permits).ok_or_else(|| LimitError::Permits {
        text: permits.to_string(),
    })
}

impl FromStr for Limit {
    type Err = LimitError;

    fn from_str(text: &str) -> Result<Self, LimitError> {
        parse_limit(text).map_err(|error| match without_thousands_separators(text) {
            Some(suggestion) if parse_limit(&suggestion).is_ok() => {
                let text = text.to_owned();
                LimitError::ThousandsSeparator { text, suggestion }
            }
            _ => error,
        })
    }
}

/// Removes the commas, provided that each has three digits after it. `1,5` is not 15.
fn without_thousands_separators(text: &str) -> Option<String> {
    let leading_digits = |group: &str| group.bytes().take_while(u8::is_ascii_digit).count();
    let (_, groups) = text.split_once(',')?;
    let is_grouped = groups.split(',').all(|group| leading_digits(group) == 3);
    is_grouped.then(|| text.replace(',', ""))
}

fn parse_limit(text: &str) -> Result<Limit, LimitError> {
    if let Some(limits) = Limits::from_word(text) {
        let text = limits.to_string();
        return Err(LimitError::NotAlone { text });
    }
    if strip_shadow(text).is_some() {
        let text = text.to_owned();
        return Err(LimitError::Shadow { text });
    }
    let syntax_error = || LimitError::Syntax {
        text: text.to_owned(),
    };
    let Some((rate_text, burst)) = split_at_word(text, "burst") else {
        return parse_without_burst(text)?.ok_or_else(syntax_error);
    };
    let rate = parse_without_burst(rate_text)?.ok_or_else(syntax_error)?;
    if burst.is_empty() {
        return Err(syntax_error());
    }
    if rate.algorithm != Algorithm::SlidingWindow {
        let text = rate_text.to_owned();
        return Err(LimitError::Burst { text });
    }
    Limit::token_bucket(rate.permits(), rate.window(), parse_permits(burst)?)
}

/// Returns the text before the last word, if that is `shadow`.
pub(super) fn strip_shadow(text: &str) -> Option<&str> {
    let (rest, word) = text.trim().rsplit_once(char::is_whitespace)?;
    word.eq_ignore_ascii_case("shadow").then(|| rest.trim_end())
}

/// Returns `Ok(None)` if `text` does not have the form of a limit.
fn parse_without_burst(text: &str) -> Result<Option<Limit>, LimitError> {
    // `8 concurrent`
    if let Some((permits, rest)) = split_at_word(text, "concurrent") {
        if permits.is_empty() || !rest.is_empty() {
            return Ok(None);
        }
        return Limit::concurrent(parse_permits(permits)?).map(Some);
    }

    // The other forms are `PERMITS/WINDOW` or `PERMITS per WINDOW`.
    let parts = split_at_word(text, "/").or_else(|| split_at_word(text, "per"));
    let Some((permits, window)) = parts else {
        return Ok(None);
    };
    let permits = parse_permits(permits)?;

    // `calendar-day`, which cannot have a count as in `2 calendar-day`.
    if let Some((count, name)) = split_at_word(window, "calendar") {
        let name = name.trim_start_matches(['-', ' ']);
        let period = name.parse().ok().filter(|_| count.is_empty());
        let period = period.ok_or_else(|| LimitError::CalendarPeriod {
            text: window.to_owned(),
        })?;
        return Limit::calendar(permits, period).map(Some);
    }

    // A unit with an optional count: `min` or `30s`.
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
    let limit = window_ms.and_then(|window_ms| Limit::from_millis(permits, window_ms));
    limit.map(Some).ok_or_else(window_error)
}

/// Returns the trimmed text before and after the first `word`, ignoring case.
fn split_at_word<'a>(text: &'a str, word: &str) -> Option<(&'a str, &'a str)> {
    let mut candidates = text.as_bytes().windows(word.len());
    let at = candidates.position(|bytes| bytes.eq_ignore_ascii_case(word.as_bytes()))?;
    Some((text[..at].trim(), text[at + word.len()..].trim()))
}

fn parse_permits(text: &str) -> Result<u64, LimitError> {
    let permits = text
        .replace('_', "")
        .parse()
        .ok()
        .filter(|&permits| permits > 0);
    permits.ok_or_else(|| LimitError::Permits {
        text: text.to_owned(),
    })
}

/// The length of a unit of time. Case is ignored except in abbreviations, where `M` may be a month.
fn unit_ms(unit: &str) -> Result<u64, LimitError> {
    let is = |name: &str| name == unit || (name.len() > 2 && name.eq_ignore_ascii_case(unit));
    if let Some(&(_, ms)) = UNITS.iter().find(|(name, _)| is(name)) {
        return Ok(ms);
    }
    let text = unit.to_owned();
    let (period, days) = if is("month") || is("months") {
        ("month", 30)
    } else if is("year") || is("years") {
        ("year", 365)
    } else {
        return Err(LimitError::Unit { text });
    };
    Err(LimitError::CalendarUnit { text, period, days })
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let permits = self.permits();
        match self.algorithm {
            Algorithm::SlidingWindow => write_rate(f, permits, self.window_ms),
            Algorithm::TokenBucket(rate) => {
                write_rate(f, rate.permits.get(), rate.period_ms.get())?;
                write!(f, " burst {permits}")
            }
            Algorithm::CalendarQuota(period) => write!(f, "{permits}/calendar-{period}"),
            Algorithm::Concurrency => write!(f, "{permits} concurrent"),
        }
    }
}

/// A limit is serialized as its text.
impl Serialize for Limit {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.to_string())
    }
}

impl<'de> Deserialize<'de> for Limit {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(de::Error::custom)
    }
}

fn write_rate(f: &mut fmt::Formatter<'_>, permits: u64, window_ms: u64) -> fmt::Result {
    let (unit, unit_ms) = UNITS
        .iter()
        .find(|(_, ms)| window_ms.is_multiple_of(*ms))
        .expect("every window is a whole number of milliseconds");
    match window_ms / unit_ms {
        1 => write!(f, "{permits}/{unit}"),
        count => write!(f, "{permits}/{count}{unit}"),
    }
}

/// What a key may do: one to four limits, all of which a request must pass, or else
/// [`Limits::UNLIMITED`] or [`Limits::BLOCKED`].
///
/// As text, limits are separated by `,`, `;` or `|`, as in the Python library `limits`:
///
/// ```
/// # use ratelimit_core::policy::Limits;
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
    /// One bit for each [`LimitKind`] that occurs.
    kinds: u8,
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
            kinds: 0,
        }
    }

    pub(super) fn from_word(text: &str) -> Option<Self> {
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
            let single = Self::from(limit);
            *entry = limit;
            set.min_permits = set.min_permits.min(single.min_permits);
            set.kinds |= single.kinds;
        }
        Some(set)
    }

    /// Returns whether any of the limits has this kind.
    #[inline]
    pub const fn contains(&self, kind: LimitKind) -> bool {
        self.kinds & (1 << kind as u8) != 0
    }

    /// Returns whether only a reservation can pass the limits, because one bounds concurrency.
    #[inline]
    pub const fn needs_reservation(&self) -> bool {
        self.contains(LimitKind::Concurrency)
    }

    /// Returns whether deciding the limits takes the wall clock, because one is a calendar quota.
    #[inline]
    #[cfg(feature = "internals")]
    pub const fn needs_wall_time(&self) -> bool {
        self.contains(LimitKind::CalendarQuota)
    }

    /// Returns whether there are limits, and all of them are sliding windows.
    #[inline]
    #[cfg(feature = "internals")]
    pub const fn is_windows_only(&self) -> bool {
        self.kinds == 1 << LimitKind::SlidingWindow as u8
    }

    /// Returns `false` for [`Limits::UNLIMITED`] and [`Limits::BLOCKED`], which decide without
    /// counting.
    #[inline]
    pub const fn is_counted(&self) -> bool {
        self.len > 0
    }

    /// The limits, in their original order. Empty unless [`Limits::is_counted`].
    #[inline]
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

    /// The highest cost that can be granted: the permits of the smallest limit. Concurrency limits
    /// do not bound the cost.
    pub fn min_permits(&self) -> u64 {
        self.min_permits
    }

    /// The limit with the fewest permits. A tie goes to the longest window. It is a concurrency
    /// limit only if there is no other.
    pub fn smallest(&self) -> Limit {
        let rank = |limit: &Limit| {
            let is_concurrency = limit.algorithm == Algorithm::Concurrency;
            (is_concurrency, limit.permits(), Reverse(limit.window_ms()))
        };
        self.all.into_iter().min_by_key(rank).unwrap_or(self.all[0])
    }

    /// A limit under which a plain check of `cost` can never be granted: the smallest if the cost
    /// exceeds it, or else a concurrency limit.
    #[cfg(feature = "internals")]
    pub fn never_granting(&self, cost: u64) -> Option<Limit> {
        if cost > self.min_permits {
            return Some(self.smallest());
        }
        let mut limits = self.as_slice().iter().copied();
        limits.find(|limit| limit.algorithm == Algorithm::Concurrency)
    }

    /// The longest time for which a grant counts towards any of the limits, in milliseconds. For
    /// calendar quotas and concurrency limits this is an upper bound.
    #[cfg(feature = "internals")]
    pub fn longest_window_ms(&self) -> u64 {
        let lifetimes = self.as_slice().iter().map(|limit| limit.lifetime_ms());
        lifetimes.max().unwrap_or(1)
    }

    /// The limits less their reserves. They keep their buckets, so they fit the same counts.
    #[cfg(feature = "internals")]
    pub(super) fn without_reserves(&self, reserve_of: impl Fn(Limit) -> u64) -> Self {
        let mut usable = self.clone();
        for limit in &mut usable.all[..self.len] {
            let reserve = reserve_of(*limit);
            if reserve > 0 {
                let permits = limit.permits() - reserve;
                limit.permits = NonZeroU64::new(permits).expect("a reserve is at most half");
                usable.min_permits = usable.min_permits.min(permits);
            }
        }
        usable
    }
}

impl From<Limit> for Limits {
    fn from(limit: Limit) -> Self {
        Self {
            all: [limit; MAX_LIMITS],
            len: 1,
            min_permits: match limit.algorithm {
                Algorithm::Concurrency => u64::MAX,
                _ => limit.permits(),
            },
            kinds: 1 << limit.kind() as u8,
        }
    }
}

/// Limits are serialized as their text.
impl Serialize for Limits {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.to_string())
    }
}

impl<'de> Deserialize<'de> for Limits {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(de::Error::custom)
    }
}

impl FromStr for Limits {
    type Err = LimitError;

    fn from_str(text: &str) -> Result<Self, LimitError> {
        if let Some(limits) = Self::from_word(text) {
            return Ok(limits);
        }

        let limits = split_list(text).into_iter().map(str::parse);
        let limits = limits.collect::<Result<Vec<Limit>, _>>()?;
        let count = limits.len();
        Self::new(limits).ok_or(LimitError::Count { count })
    }
}

/// Returns the trimmed text of each limit of a list.
pub(super) fn split_list(text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut start = 0;
    for (at, separator) in text.match_indices(SEPARATORS) {
        if separator != "," || !is_inside_number(&text[..at], &text[at + 1..]) {
            parts.push(text[start..at].trim());
            start = at + 1;
        }
    }
    parts.push(text[start..].trim());
    parts
}

/// Returns whether the comma between `before` and `after` belongs to a number, as in `1,000/day`.
///
/// A limit with a burst ends in a digit too, so `10/s burst 50,100/min` is two limits.
fn is_inside_number(before: &str, after: &str) -> bool {
    let is_digit = |c: char| c.is_ascii_digit();
    if !before.ends_with(is_digit) || !after.starts_with(is_digit) {
        return false;
    }
    let left = before.rsplit(SEPARATORS).next().unwrap_or_default();
    let right = after.split(SEPARATORS).next().unwrap_or_default();
    // As in `10/s burst 1,500`.
    let right_is_a_bare_number = right.trim().chars().all(is_digit);
    // As in `1,000/day`.
    let left_is_not_a_limit = parse_limit(left).is_err();
    right_is_a_bare_number || left_is_not_a_limit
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
