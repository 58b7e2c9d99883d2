"""Renders results as SVG images: bars per workload, a plot per flooded way in, and the README's picture."""

from html import escape

from harness import summarize
from tables import describe_versions, main_value, successes
from workloads import SINGLE_NODE_WORKLOADS

PANELS = [
    ("many-connections", "hot-key"),
    ("one-connection", "one-at-a-time"),
    ("window-edges", "crash"),
]
SUBTITLES = {
    "throughput": "checks per second; higher is better",
    "latency": "median latency; lower is better",
    "accuracy": "most admitted in any window; the dashed line is the limit",
}
MARGIN = 20
PANEL_WIDTH = 430
LABEL_WIDTH = 175
BAR_WIDTH = 175
ROW_HEIGHT = 22
HEADING_HEIGHT = 44
PLOT_WIDTH = 250
PLOT_HEIGHT = 130

# The image has its own background, so it stays legible if a page's theme is not the system's.
STYLE = """
svg { --back: #fff; --text: #1f2328; --muted: #59636e; --ours: #0969da; --other: #afb8c1 }
@media (prefers-color-scheme: dark) {
  svg { --back: #0d1117; --text: #f0f6fc; --muted: #9198a1; --ours: #4493f8; --other: #59636e }
}
text { font: 12px system-ui, "Segoe UI", Helvetica, Arial, sans-serif; fill: var(--text, #1f2328) }
line { stroke: var(--text, #1f2328) }
.back { fill: var(--back, #fff) }
.title { font-size: 14px; font-weight: 600 }
.muted { fill: var(--muted, #59636e) }
.label { text-anchor: end }
.ours { fill: var(--ours, #0969da) }
.other { fill: var(--other, #afb8c1) }
.axis { fill: none; stroke: var(--muted, #59636e) }
.curve { fill: none; stroke: var(--ours, #0969da); stroke-width: 2.5 }
.limit { stroke-dasharray: 3 3 }
"""

OURS = "This project"
# The README's picture is one narrow column, so that its text still has 11 px on a phone.
LIMIT_WIDTH = 400
LIMIT_MARGIN = 12
LIMIT_AXIS = 180
LIMIT_BAR_WIDTH = 174
LIMIT_ZOOM = 1.2
LIMIT_STYLE = """
svg { --excess: #bc4c00 }
@media (prefers-color-scheme: dark) { svg { --excess: #f0883e } }
text { font-size: 14px }
.headline { font-size: 16px; font-weight: 600 }
.excess { fill: var(--excess, #bc4c00) }
"""


def text(x, y, content, style=""):
    return f'<text x="{x:.0f}" y="{y}" class="{style}">{escape(content)}</text>'


def line(x1, y1, x2, y2, style=""):
    return f'<line x1="{x1:.1f}" y1="{y1}" x2="{x2:.1f}" y2="{y2}" class="{style}"/>'


def format_value(kind, value):
    if kind == "throughput":
        return f"{value / 1e6:.2f} M" if value >= 999_500 else f"{value / 1e3:.0f} k"
    return f"{value:,.0f} µs" if kind == "latency" else f"{value:.0f} %"


def panel(workload, by_system, left, top):
    kind = workload.kind
    axis = left + LABEL_WIDTH
    values = {name: [main_value(kind, r) for r in successes(rs)] for name, rs in by_system.items()}
    largest = max((value for row in values.values() for value in row), default=0)
    scale = BAR_WIDTH / max(largest, 100 if kind == "accuracy" else 1)
    yield text(left, top + 14, workload.title, "title")
    yield text(left, top + 31, SUBTITLES[kind], "muted")
    y = top + HEADING_HEIGHT
    for name, row in values.items():
        yield text(axis - 8, y + 12, name, "label")
        if row:
            summary = summarize(row)
            width, low, high = (summary[key] * scale for key in ("median", "min", "max"))
            style = "ours" if name.startswith("ratelimitd") else "other"
            yield f'<rect x="{axis}" y="{y}" width="{max(width, 1):.1f}" height="16" class="{style}"/>'
            yield line(axis + low, y + 8, axis + high, y + 8)
            yield text(axis + high + 6, y + 12, format_value(kind, summary["median"]))
        else:
            yield text(axis, y + 12, "failed", "muted")
        y += ROW_HEIGHT
    if kind == "accuracy":
        yield line(axis + 100 * scale, top + HEADING_HEIGHT - 4, axis + 100 * scale, y - 2, "limit")


def render(results):
    workloads = {w.name: w for w in SINGLE_NODE_WORKLOADS}
    measured = results["workloads"]
    elements = []
    y = MARGIN
    for row in PANELS:
        names = [name for name in row if name in measured]
        for column, name in enumerate(names):
            elements += panel(workloads[name], measured[name], MARGIN + column * PANEL_WIDTH, y)
        if names:
            y += HEADING_HEIGHT + ROW_HEIGHT * max(len(measured[name]) for name in names) + 14
    notes = [
        f"Medians and ranges; rounds: {results['rounds']}. "
        f"Servers and load generator share {results['machine']}.",
        "One node and one replica each: "
        + describe_versions(results)
        + "".join(f"; {name} was not measured" for name in results["missing"])
        + ".",
        "Only QUIC is encrypted. Only ratelimitd and Redis log to disk. "
        "Fixed windows and GCRA allow bursts above the limit by design.",
    ]
    for note in notes:
        y += 17
        elements.append(text(MARGIN, y - 5, note, "muted"))
    title = "Throughput, latency and accuracy of rate limiters"
    return image(title, 2 * (MARGIN + PANEL_WIDTH), y + MARGIN - 5, elements)


def overload_plot(title, rows, left, top):
    """Plots the decided checks against the offered ones, as multiples of the capacity."""

    def point(offered, decided):
        return left + PLOT_WIDTH * offered / 4, top + PLOT_HEIGHT * (1 - decided / 1.5)

    def polyline(values, style):
        points = " ".join("{:.1f},{:.1f}".format(*point(*value)) for value in values)
        return f'<polyline points="{points}" class="{style}"/>'

    capacity = rows[0]["capacity"]
    yield text(left, top - 8, f"{title}: capacity {capacity:,.0f} a second", "title")
    yield polyline([(0, 1.5), (0, 0), (4, 0)], "axis")
    yield polyline([(0, 0), (1, 1), (4, 1)], "axis limit")
    for factor in range(5):
        x, y = point(factor, 0)
        yield text(x - 4, round(y) + 16, f"{factor}×", "muted")
    x, y = point(0, 1)
    yield text(x - 6, round(y) + 4, "1×", "muted label")
    measured = [(row["offered"] / capacity, row["decided"] / capacity) for row in rows]
    yield polyline([(0, 0), *measured], "curve")


def render_overload(sweeps):
    title = "Decided checks against offered checks. The dashed line is the ideal."
    cell_width = PLOT_WIDTH + 3 * MARGIN
    cell_height = PLOT_HEIGHT + 3 * MARGIN
    elements = [text(MARGIN, MARGIN + 4, title)]
    for index, (name, rows) in enumerate(sweeps.items()):
        row, column = divmod(index, 3)
        left = 2 * MARGIN + column * cell_width
        elements += overload_plot(name, rows, left, 3 * MARGIN + row * cell_height)
    lines = (len(sweeps) + 2) // 3
    return image(title, 3 * cell_width + MARGIN, 2 * MARGIN + lines * cell_height, elements)


def bar(start, end, y, style):
    return f'<rect x="{start:.1f}" y="{y}" width="{end - start:.1f}" height="9" class="{style}"/>'


def limit_row(name, admitted, permits, scale, y):
    """Draws a bar, whose part beyond the limit has another colour."""
    is_ours = name.startswith(OURS)
    limit_x = LIMIT_AXIS + permits * scale
    end_x = LIMIT_AXIS + admitted * scale
    yield text(LIMIT_MARGIN, y, name, "ours title" if is_ours else "")
    yield bar(LIMIT_AXIS, min(end_x, limit_x), y - 9, "ours" if is_ours else "other")
    if admitted > permits:
        yield bar(limit_x, end_x, y - 9, "excess")
        yield text(end_x + 6, y, str(admitted), "excess title")
    else:
        yield text(limit_x + 6, y, f"{admitted}, passes", "ours title" if is_ours else "")


def render_limit(panels, permits, notes):
    """`panels` has, by title and system, the most that was admitted under a limit of `permits`."""
    title = "Most requests admitted in one window"
    scale = LIMIT_BAR_WIDTH / max(2 * permits, *(max(rows.values()) for rows in panels.values()))
    limit_x = LIMIT_AXIS + permits * scale
    elements = [text(LIMIT_MARGIN, 28, title, "headline")]
    elements.append(text(LIMIT_MARGIN, 48, f"The dashed line is the limit of {permits}.", "muted"))
    y = 46
    for heading, rows in panels.items():
        y += 32
        elements.append(text(LIMIT_MARGIN, y, heading, "title"))
        top = y + 8
        for name, admitted in rows.items():
            y += 21
            elements += limit_row(name, admitted, permits, scale, y)
        elements.append(line(limit_x, top, limit_x, y + 6, "limit"))
    y += 12
    for note in notes:
        y += 18
        elements.append(text(LIMIT_MARGIN, y, note, "muted"))
    return image(title, LIMIT_WIDTH, y + 16, elements, STYLE + LIMIT_STYLE, LIMIT_ZOOM)


def image(title, width, height, elements, style=STYLE, zoom=1):
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" '
            f'width="{width * zoom:.0f}" height="{height * zoom:.0f}" '
            f'viewBox="0 0 {width} {height}" role="img">',
            f"<title>{title}</title>",
            f"<style>{style}</style>",
            '<rect width="100%" height="100%" rx="6" class="back"/>',
            *elements,
            "</svg>\n",
        ]
    )
