//! Writes decisions as JSON. `serde_json` scans every member name for characters to escape, which
//! costs more than deciding the check.

use serde::Serialize;

use super::{BatchResult, BatchResults, DecisionBody, DecisionsBody};

/// A faster way to the same bytes that `serde_json` writes.
pub(in crate::http) trait WriteJson {
    fn write_json(&self, out: &mut Vec<u8>);
}

impl WriteJson for DecisionBody<'_> {
    fn write_json(&self, out: &mut Vec<u8>) {
        write_after(out, r#"{"policy":"#, &self.policy);
        write_after(out, r#","allowed":"#, &self.allowed);
        write_after(out, r#","limit":"#, &self.limit);
        write_after(out, r#","window_ms":"#, &self.window_ms);
        write_after(out, r#","remaining":"#, &self.remaining);
        write_after(out, r#","reset_after_ms":"#, &self.reset_after_ms);
        write_after(out, r#","replenish_after_ms":"#, &self.replenish_after_ms);
        write_after(out, r#","retry_after_ms":"#, &self.retry_after_ms);
        write_after(out, r#","source":"#, &self.source);
        write_after(out, r#","shadow_denied":"#, &self.shadow_denied);
        if let Some(cause) = &self.cause {
            write_after(out, r#","cause":"#, cause);
        }
        if self.permanent_block {
            write_after(out, r#","permanent_block":"#, &true);
        }
        if !self.limits.is_empty() {
            write_after(out, r#","limits":"#, &self.limits);
        }
        out.push(b'}');
    }
}

impl WriteJson for DecisionsBody<'_> {
    fn write_json(&self, out: &mut Vec<u8>) {
        write_after(out, r#"{"allowed":"#, &self.allowed);
        write_after(out, r#","retry_after_ms":"#, &self.retry_after_ms);
        out.extend_from_slice(br#","decisions":"#);
        self.decisions.write_json(out);
        out.push(b'}');
    }
}

impl WriteJson for BatchResult<'_> {
    fn write_json(&self, out: &mut Vec<u8>) {
        match self {
            Self::Decided(decisions) => decisions.write_json(out),
            Self::Failed(problem) => write_after(out, "", problem),
        }
    }
}

impl WriteJson for BatchResults<'_> {
    fn write_json(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(br#"{"results":"#);
        self.results.write_json(out);
        out.push(b'}');
    }
}

impl<T: WriteJson> WriteJson for [T] {
    fn write_json(&self, out: &mut Vec<u8>) {
        out.push(b'[');
        for (index, item) in self.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            item.write_json(out);
        }
        out.push(b']');
    }
}

/// Appends `prefix` as it is, and then `value` as JSON.
#[inline]
fn write_after(out: &mut Vec<u8>, prefix: &str, value: &impl Serialize) {
    out.extend_from_slice(prefix.as_bytes());
    serde_json::to_writer(out, value).expect("a body has only string keys");
}

#[cfg(test)]
mod tests {
    use ratelimit_core::policy::DenialCause;
    use ratelimit_core::types::Source;

    use super::*;
    use crate::http::bodies::NamedLimit;
    use crate::http::request::bad_request;

    #[test]
    fn output_equals_that_of_serde() {
        let decision = |cause, limits| DecisionBody {
            policy: "a \"quoted\" name",
            allowed: true,
            limit: u64::MAX,
            window_ms: 1,
            remaining: 2,
            reset_after_ms: 3,
            replenish_after_ms: 4,
            retry_after_ms: 5,
            source: Source::Forwarded,
            shadow_denied: false,
            cause,
            permanent_block: cause.is_some(),
            limits,
        };
        let limit = NamedLimit {
            name: "api:6/s".to_owned(),
            limit: 6,
            window_ms: 1000,
        };
        let decided = BatchResult::Decided(DecisionsBody {
            allowed: false,
            retry_after_ms: 7,
            decisions: vec![
                decision(None, Vec::new()),
                decision(Some(DenialCause::Pause), vec![limit]),
            ],
        });
        let failed = BatchResult::Failed(bad_request("why").into_body(()));
        let batch = BatchResults {
            results: vec![decided, failed],
        };

        let mut written = Vec::new();
        batch.write_json(&mut written);
        let expected = serde_json::to_string(&batch).unwrap();
        assert_eq!(String::from_utf8(written).unwrap(), expected);
    }
}
