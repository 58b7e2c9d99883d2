//! Tells a leak from the sawtooth of buffers that fill and are emptied.

/// How much a series has grown from its second third to its last. The first third is the warm-up.
///
/// A leak raises both the troughs and the peaks of a sawtooth, so the growth is the smaller of the
/// two rises. For example, from `10 20 30 10` to `20 35 10 20` it is 0, and to `24 34 14 24` it is
/// 4. A tooth must not be longer than a third of the series.
pub(super) fn growth(series: &[u64]) -> u64 {
    let third = series.len() / 3;
    if third == 0 {
        return 0;
    }
    let (rest, last) = series.split_at(series.len() - third);
    let second = &rest[rest.len() - third..];
    let rise = |percent| percentile(last, percent).saturating_sub(percentile(second, percent));
    // The extremes themselves would let a single sample hide a leak.
    let troughs = rise(10);
    let peaks = rise(90);
    troughs.min(peaks)
}

/// The value that `percent` of the values are below. There must be at least one.
fn percentile(values: &[u64], percent: usize) -> u64 {
    let mut sorted = values.to_vec();
    sorted.sort_unstable();
    sorted[sorted.len() * percent / 100]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The samples in a third of a series.
    const THIRD: u64 = 60;

    /// The height of a tooth.
    const TOOTH: u64 = 1000;

    fn growth_of(value_at: impl Fn(u64) -> u64) -> u64 {
        let series: Vec<u64> = (0..3 * THIRD).map(value_at).collect();
        growth(&series)
    }

    fn sawtooth(time: u64, period: u64) -> u64 {
        time % period * TOOTH / period
    }

    /// Every period up to a third of the series, in every phase.
    fn periods_and_phases() -> impl Iterator<Item = (u64, u64)> {
        (1..=THIRD).flat_map(|period| (0..period).map(move |phase| (period, phase)))
    }

    #[test]
    fn a_series_that_levels_off_has_not_grown() {
        assert_eq!(growth_of(|_| 7), 0, "constant");
        assert_eq!(growth_of(|time| time.min(THIRD)), 0, "a buffer fills");
        assert_eq!(growth_of(|time| 1000 - time), 0, "shrinking");
        let late_burst = |time| if time > 160 { 500 } else { 7 };
        assert_eq!(growth_of(late_burst), 0, "a burst at the end");
    }

    #[test]
    fn a_sawtooth_grows_by_a_small_part_of_a_tooth_at_most() {
        for (period, phase) in periods_and_phases() {
            let growth = growth_of(|time| sawtooth(time + phase, period));
            assert!(growth <= TOOTH / 10, "{growth} with {period}, {phase}");
        }
    }

    #[test]
    fn a_steady_leak_is_measured_exactly() {
        assert_eq!(growth_of(|time| 500 + 2 * time), 2 * THIRD);
        assert_eq!(growth_of(|time| time / 20), 3, "in rare steps");
    }

    #[test]
    fn a_leak_shows_under_a_sawtooth_that_is_taller() {
        let leak_per_third = 5 * THIRD;
        for (period, phase) in periods_and_phases() {
            let growth = growth_of(|time| 5 * time + sawtooth(time + phase, period));
            assert!(
                growth > leak_per_third / 3,
                "{growth} with {period}, {phase}"
            );
        }
    }

    #[test]
    fn an_outlier_does_not_hide_a_leak() {
        let with_outliers = |time| match time {
            70 => 10_000,
            170 => 0,
            _ => time,
        };
        assert!(growth_of(with_outliers) >= THIRD - 2);
    }
}
