//! Shows a key's recent denials.

use ratelimit_presentation::overview::{DenialCount, RecentDenials};

use crate::format::{escape, format_utc, format_utc_minute, number};
use crate::output::{Page, RED, Table, YELLOW};

pub(super) fn render(recent: &RecentDenials, page: &mut Page) {
    page.heading("recent denials");
    if recent.denials.is_empty() {
        page.line("none recorded");
    } else {
        render_table(&recent.denials, page);
    }

    for address in &recent.missing_nodes {
        let address = escape(address);
        let warning = format!("{address} did not answer, so the denials it decided are missing");
        page.styled_line(RED, &warning);
    }
    if recent.estimated {
        let warning = "estimated: the policy had a flood of denied keys, so counts may be too low";
        page.styled_line(YELLOW, warning);
    }
    match recent.complete_since_ms {
        Some(since_ms) => {
            // Rounded up, so that it claims nothing about the rest of that second.
            let since = format_utc(since_ms.next_multiple_of(1000));
            page.line(&format!("the record is complete since {since}"));
        }
        None => page.styled_line(YELLOW, "the record is not known to be complete"),
    }

    if !recent.shadow_denials.is_empty() {
        page.heading("would-be denials, which were allowed");
        render_table(&recent.shadow_denials, page);
    }
}

fn render_table(counts: &[DenialCount], page: &mut Page) {
    let mut table = Table::new(counts);
    table.left("MINUTE", |row| format_utc_minute(row.minute_ms));
    table.right("DENIALS", |row| number(row.count));
    table.left("CAUSE", |row| row.cause);
    page.table(&table);
}

#[cfg(test)]
mod tests {
    use ratelimit_core::policy::{DenialCause, Limit};

    use super::*;
    use crate::output::Render;

    #[derive(serde::Serialize)]
    struct Section(RecentDenials);

    impl Render for Section {
        fn render(&self, page: &mut Page) {
            render(&self.0, page);
        }
    }

    fn lines(recent: RecentDenials) -> Vec<String> {
        let text = Section(recent).to_plain_text(None);
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        let lines = text.lines().map(words);
        lines.filter(|line| !line.is_empty()).collect()
    }

    #[test]
    fn denials_and_would_be_denials_are_shown_apart() {
        let row = |count, cause| DenialCount {
            minute_ms: (14 * 60 + 3) * 60_000,
            cause,
            count,
        };
        let recent = RecentDenials {
            complete_since_ms: Some(1),
            estimated: false,
            missing_nodes: Vec::new(),
            denials: vec![row(1200, DenialCause::AdminBlock)],
            shadow_denials: vec![row(7, DenialCause::Limit(Limit::per_minute(30)))],
        };
        let expected = [
            "recent denials",
            "MINUTE DENIALS CAUSE",
            "1970-01-01 14:03 UTC 1,200 blocked by an admin",
            "the record is complete since 1970-01-01 00:00:01 UTC",
            "would-be denials, which were allowed",
            "MINUTE DENIALS CAUSE",
            "1970-01-01 14:03 UTC 7 over the limit 30/min",
        ];
        assert_eq!(lines(recent), expected);
    }

    #[test]
    fn an_empty_record_says_what_it_may_lack() {
        let recent = RecentDenials {
            complete_since_ms: None,
            estimated: true,
            missing_nodes: vec!["10.0.0.2:7400".to_owned()],
            denials: Vec::new(),
            shadow_denials: Vec::new(),
        };
        let expected = [
            "recent denials",
            "none recorded",
            "10.0.0.2:7400 did not answer, so the denials it decided are missing",
            "estimated: the policy had a flood of denied keys, so counts may be too low",
            "the record is not known to be complete",
        ];
        assert_eq!(lines(recent), expected);
    }
}
