//! Draws a run as two charts over time: the responses, and the grants in the sliding window.

use std::time::Duration;

use super::history::{History, Outcome};

/// Each bar, and each point of the curve, stands for this much time.
const STEP: Duration = Duration::from_millis(100);

/// The edges of the charts, in pixels. Each chart rises from its baseline.
const LEFT: f64 = 44.0;
const RIGHT: f64 = 780.0;
const RESPONSES_BASELINE: f64 = 190.0;
const WINDOW_BASELINE: f64 = 330.0;
const CHART_HEIGHT: f64 = 100.0;

const STYLE: &str = "<style>
svg { font: 13px system-ui, sans-serif; --page: #fff; --text: #1f2328; --denied: #c4cbd3 }
@media (prefers-color-scheme: dark) { svg { --page: #0d1117; --text: #e6edf3; --denied: #484f58 } }
text { fill: var(--text) }
.page { fill: var(--page) }
.title { font-size: 16px; font-weight: 600 }
.granted { fill: #2da44e }
.denied { fill: var(--denied) }
.failed { fill: #e5534b }
.fault { fill: #e5901a; opacity: 0.22 }
.window { fill: #2da44e; fill-opacity: 0.25; stroke: #2da44e; stroke-width: 1.5 }
.limit { stroke: var(--text); stroke-dasharray: 5 4 }
</style>";

/// The outcomes with their CSS classes, as they are stacked from the bottom.
const OUTCOMES: [(Outcome, &str); 3] = [
    (Outcome::Granted, "granted"),
    (Outcome::Denied, "denied"),
    (Outcome::Failed, "failed"),
];

/// Returns an SVG document. `window` is the window as in a policy file, such as `5s`.
pub(super) fn timeline(history: &History, window: &str) -> String {
    let end = history.calls.last().map_or(STEP, |call| call.received);
    let chart = Chart { history, end };
    let limit = history.limit;
    let verdict = history.verdict();
    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 800 360" width="800" role="img">
<title>{verdict}</title>
{STYLE}
<rect class="page" width="800" height="360" rx="6"/>
<text class="title" x="{LEFT}" y="28">{verdict}</text>
{faults}
<text x="{LEFT}" y="82">Responses for one key: <tspan class="granted">■</tspan> granted
<tspan class="denied">■</tspan> denied <tspan class="failed">■</tspan> error</text>
{responses}
<text x="{LEFT}" y="220">Grants in the sliding window, for a limit of {limit}/{window}</text>
{grants}
{seconds}
</svg>
"#,
        faults = chart.faults(),
        responses = chart.responses(),
        grants = chart.grants_in_window(),
        seconds = chart.seconds(),
    )
}

struct Chart<'a> {
    history: &'a History,
    end: Duration,
}

impl Chart<'_> {
    fn x(&self, time: Duration) -> f64 {
        LEFT + (RIGHT - LEFT) * time.div_duration_f64(self.end)
    }

    /// The multiples of `step` within the run.
    fn times(&self, step: Duration) -> impl Iterator<Item = Duration> {
        let multiples = (0..).map(move |index| step * index);
        multiples.take_while(|&time| time < self.end)
    }

    fn faults(&self) -> String {
        let height = WINDOW_BASELINE - 42.0;
        let mut shapes = Vec::new();
        for fault in &self.history.faults {
            let x = self.x(fault.period.start);
            let width = self.x(fault.period.end) - x;
            shapes.push(format!(
                r#"<rect class="fault" x="{x:.1}" y="42" width="{width:.1}" height="{height}"/>"#
            ));
            shapes.push(label(x + width / 2.0, 57.0, &fault.kind.to_string()));
        }
        shapes.join("\n")
    }

    /// A stacked bar for each step.
    fn responses(&self) -> String {
        let counts =
            |time| OUTCOMES.map(|(outcome, _)| self.history.responses(outcome, time..time + STEP));
        let totals = self.times(STEP).map(|time| counts(time).iter().sum());
        let tallest = totals.max().unwrap_or(0);
        let width = self.x(STEP) - LEFT;

        let mut bars = Vec::new();
        for time in self.times(STEP) {
            let x = self.x(time);
            let mut y = RESPONSES_BASELINE;
            for ((_, class), count) in OUTCOMES.into_iter().zip(counts(time)) {
                if count == 0 {
                    continue;
                }
                let height = height(count, tallest);
                y -= height;
                bars.push(format!(
                    r#"<path class="{class}" d="M{x:.1} {y:.1}h{width:.1}v{height:.1}H{x:.1}z"/>"#
                ));
            }
        }
        bars.join("\n")
    }

    /// The curve, and the limit as a dashed line.
    fn grants_in_window(&self) -> String {
        let limit = self.history.limit;
        let top = self.history.fullest_window().max(limit);
        let point = |time| {
            let grants = self.history.grants_in_window_before(time);
            let y = WINDOW_BASELINE - height(grants, top);
            format!("{:.1},{y:.1}", self.x(time))
        };
        let points: Vec<_> = self.times(STEP).chain([self.end]).map(point).collect();
        let points = points.join(" ");

        let y = WINDOW_BASELINE - height(limit, top);
        [
            format!(r#"<polygon class="window" points="{points} {RIGHT},{WINDOW_BASELINE}"/>"#),
            format!(r#"<path class="limit" d="M{LEFT} {y:.1}H{RIGHT}"/>"#),
            label(LEFT / 2.0, y + 4.0, &limit.to_string()),
        ]
        .join("\n")
    }

    fn seconds(&self) -> String {
        let mark = |time: Duration| {
            let text = format!("{} s", time.as_secs());
            label(self.x(time), WINDOW_BASELINE + 18.0, &text)
        };
        let marks: Vec<_> = self.times(Duration::from_secs(5)).map(mark).collect();
        marks.join("\n")
    }
}

/// The height of `count` in a chart that reaches up to `top`.
#[expect(clippy::cast_precision_loss, reason = "the counts are small")]
fn height(count: usize, top: usize) -> f64 {
    CHART_HEIGHT * count as f64 / top as f64
}

fn label(x: f64, y: f64, text: &str) -> String {
    format!(r#"<text x="{x:.1}" y="{y:.1}" text-anchor="middle">{text}</text>"#)
}
