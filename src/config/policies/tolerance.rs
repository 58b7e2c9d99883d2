//! A policy's `tolerance`, and what it cannot be combined with.

use ratelimit_core::policy::{Durability, Limit, LimitKind, Limits, Policy, Tolerance};

use super::reader::TomlField;
use crate::source::Reporter;

/// Reads the tolerance of a `policy` that has all its other settings.
pub(super) fn read_tolerance(
    field: &TomlField<'_>,
    policy: &Policy,
    reporter: &Reporter<'_>,
) -> Option<Tolerance> {
    const EXAMPLE: &str = "write it with its sign, as in `tolerance = \"3%\"`";
    if !field.value.is_str() {
        field.wrong_type("a string", Some(EXAMPLE));
        return None;
    }
    let (message, hint) = match field.string()?.parse() {
        Ok(tolerance) => match conflict(tolerance, policy) {
            Some(conflict) => conflict,
            None => return Some(tolerance),
        },
        Err(error) => (format!("{error}"), EXAMPLE.to_owned()),
    };
    reporter.error(&field.span, message, Some(&hint));
    None
}

/// Says why `policy` cannot have this tolerance, and what to do about it.
fn conflict(tolerance: Tolerance, policy: &Policy) -> Option<(String, String)> {
    let explain = |message: &str, hint: &str| Some((message.to_owned(), hint.to_owned()));
    if policy.block_for.is_some() {
        return explain(
            "with a tolerance, `block_for` would block keys that have not exceeded their limit",
            "remove one of the two settings",
        );
    }
    if policy.durability == Some(Durability::Fsync) {
        return explain(
            "with a tolerance, a grant is answered before it is stored, so it cannot wait for `fsync`",
            "remove one of the two settings; without `durability`, long windows are still synced",
        );
    }
    if !policy.all_limits().any(Limits::is_windows_only) {
        return explain(
            "a tolerance helps only keys whose limits are all sliding windows, and this policy has none",
            "remove `tolerance`",
        );
    }

    let limits = policy.all_limits().flat_map(Limits::as_slice).copied();
    let windows = limits.filter(|limit| limit.kind() == LimitKind::SlidingWindow);
    let smallest = windows.min_by_key(|window: &Limit| window.permits())?;
    if tolerance.allowance(smallest) > 0 {
        return None;
    }
    let message =
        format!("{tolerance} of {smallest} is less than one permit for each of the three replicas");
    let hint = match Tolerance::smallest_for(smallest) {
        Some(enough) => format!("the smallest that works is `tolerance = \"{enough}\"`"),
        None => format!("{smallest} is too small for any tolerance; give it a policy of its own"),
    };
    Some((message, hint))
}

#[cfg(test)]
mod tests {
    use crate::{PolicyFile, render_policies};

    #[test]
    fn a_tolerance_is_rendered_as_it_was_read() {
        let text = "policy.api = { limit = '1000/min', tolerance = '0.3%' }";
        let set = PolicyFile::parse("limits.toml", text).unwrap().value;
        let rendered = render_policies(&set);
        assert!(rendered.contains("tolerance = \"0.3%\"\n"), "{rendered}");
        assert_eq!(
            PolicyFile::parse("limits.toml", &rendered).unwrap().value,
            set
        );
    }

    #[test]
    fn a_tolerance_that_cannot_work_is_refused_with_its_cause() {
        for (settings, expected) in [
            ("limit = '100/min', tolerance = 3", "tolerance = \"3%\""),
            ("limit = '100/min', tolerance = '0.03'", "a percentage from"),
            ("limit = '100/min', tolerance = '2%'", "tolerance = \"3%\""),
            (
                "limit = '900/min', tier.free = '70/min', tolerance = '3%'",
                "tolerance = \"4.29%\"",
            ),
            (
                "limits = ['5/s', '900/min'], tolerance = '3%'",
                "too small for any",
            ),
            (
                "limit = '100/s burst 200', tolerance = '3%'",
                "all sliding windows",
            ),
            (
                "limit = '100/min', block_for = '1min', tolerance = '3%'",
                "`block_for` would",
            ),
            (
                "limit = '100/min', durability = 'fsync', tolerance = '3%'",
                "wait for `fsync`",
            ),
        ] {
            let text = format!("policy.api = {{ {settings} }}");
            let error = PolicyFile::parse("limits.toml", &text)
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
