//! Draws a run as two charts over time: the responses, and the grants in the sliding window.

use std::time::Duration;

use super::history::{History, Outcome};

/// Each bar, and each point of the curve, stands for this much time.
const STEP: Duration = Duration::from_millis(100);

/// The edges of the charts, in pixels. Each chart rises from its baseline.
const LEFT: f64 = 44.0;
const RIGHT: f64 = 776.0;
const RESPONSES_BASELINE: f64 = 228.0;
const WINDOW_BASELINE: f64 = 382.0;
const CHART_HEIGHT: f64 = 100.0;

/// A fault is shaded in each chart from this height down, which keeps the headings clear.
const RESPONSES_TOP: f64 = 104.0;
const WINDOW_TOP: f64 = 274.0;

/// The colours are those of the web console.
const STYLE: &str = "<style>
svg {
  font: 13px system-ui, sans-serif;
  --card: #ffffff; --rule: #e1e5ec; --text: #1b2433; --muted: #596578;
  --accent: #2563c9; --denied: #c9790a; --bad: #bb2230;
}
@media (prefers-color-scheme: dark) {
  svg {
    --card: #171e29; --rule: #2a3444; --text: #e4e9f1; --muted: #9aa7ba;
    --accent: #74a9fa; --denied: #eeab45; --bad: #ff8791;
  }
}
text { fill: var(--muted) }
.page { fill: var(--card); stroke: var(--rule) }
.title, .heading { fill: var(--text); font-weight: 600 }
.title { font-size: 18px }
.granted, .denied, .failed { shape-rendering: crispEdges }
.granted { fill: var(--accent) }
.denied { fill: var(--denied); fill-opacity: 0.55 }
.failed { fill: var(--bad) }
.fault { fill: var(--muted); fill-opacity: 0.2 }
.window { fill: var(--accent); fill-opacity: 0.15; stroke: var(--accent); stroke-width: 1.5 }
.limit { stroke: var(--text); stroke-dasharray: 5 4 }
</style>";

/// The legends, which are to the right of each chart's heading.
const LEGENDS: &str = r#"<path class="legend granted" d="M388 83h12v12h-12z"/>
<text x="405" y="94">Allowed</text>
<path class="legend denied" d="M474 83h12v12h-12z"/>
<text x="491" y="94">Denied</text>
<path class="legend failed" d="M554 83h12v12h-12z"/>
<text x="571" y="94">Error</text>
<path class="legend fault" d="M620 83h12v12h-12z"/>
<text x="637" y="94">The key's node fails</text>
<path class="legend limit" d="M609 259.5h23"/>
<text x="637" y="264">Limit</text>"#;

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
    let title = title(history, window);
    let verdict = history.verdict();
    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 800 416" width="800" role="img">
<title>{title}</title>
{STYLE}
<rect class="page" x="0.5" y="0.5" width="799" height="415" rx="8"/>
<text class="title" x="{LEFT}" y="36">{title}</text>
<text x="{LEFT}" y="58">{verdict}</text>
{LEGENDS}
{faults}
<text class="heading" x="{LEFT}" y="94">Responses for one key</text>
{responses}
<text class="heading" x="{LEFT}" y="264">Requests allowed in the last {window}</text>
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

/// Says what the run has shown.
fn title(history: &History, window: &str) -> String {
    let limit = history.limit;
    let faults = history.faults.len();
    let result = if history.is_over_limit() {
        "was exceeded during"
    } else {
        "held through"
    };
    format!("A limit of {limit} requests per {window} {result} {faults} node failures")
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
        let mut shapes = Vec::new();
        for fault in &self.history.faults {
            let start = self.x(fault.period.start);
            let end = self.x(fault.period.end);
            let band =
                |top: f64, bottom: f64| format!("M{start:.1} {top}H{end:.1}V{bottom}H{start:.1}z");
            let upper = band(RESPONSES_TOP, RESPONSES_BASELINE);
            let lower = band(WINDOW_TOP, WINDOW_BASELINE);
            shapes.push(format!(r#"<path class="fault" d="{upper}{lower}"/>"#));

            let middle = f64::midpoint(start, end);
            shapes.push(label(middle, RESPONSES_TOP + 16.0, &fault.kind.to_string()));
        }
        shapes.join("\n")
    }

    /// A stacked bar for each step.
    fn responses(&self) -> String {
        let counts =
            |time| OUTCOMES.map(|(outcome, _)| self.history.responses(outcome, time..time + STEP));
        let totals = self.times(STEP).map(|time| counts(time).iter().sum());
        let tallest = totals.max().unwrap_or(0);

        let mut bars = Vec::new();
        for time in self.times(STEP) {
            let left = self.x(time);
            let right = self.x(time + STEP);
            let mut y = RESPONSES_BASELINE;
            for ((_, class), count) in OUTCOMES.into_iter().zip(counts(time)) {
                if count == 0 {
                    continue;
                }
                let height = height(count, tallest);
                y -= height;
                bars.push(format!(
                    r#"<path class="{class}" d="M{left:.1} {y:.1}H{right:.1}v{height:.1}H{left:.1}z"/>"#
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
