// A line chart of the cluster's history. The legend shows the values at the cursor, which follows
// the pointer or the arrow keys, and otherwise the latest ones.

import { html, svg, update } from "./dom.js";
import * as format from "./format.js";

const HEIGHT = 168;
const MARGIN = { top: 8, right: 6, bottom: 22, left: 52 };
const MINUTE = 60_000;
/** A young cluster gets a shorter time axis, so that its history is more than a sliver. */
const SPANS = [2 * MINUTE, 5 * MINUTE, 15 * MINUTE];
const TIME_STEPS = [0.5, 1, 2, 3, 5].map((minutes) => minutes * MINUTE);
const MIN_TIME_LABEL_WIDTH = 76;

export class Chart {
  #options;
  #caption = html("span", { class: "caption" });
  #plot = svg("svg", { height: HEIGHT, tabindex: 0, role: "application" });
  #legend = html("div", { class: "legend" });
  #announcement = html("div", { class: "visually-hidden", "aria-live": "polite" });
  #points = [];
  /** The time at the cursor, or `null`. */
  #cursor = null;

  /** A series has the `field` of a point that it plots, a `label`, a `className` and `isFilled`. */
  constructor(figure, { title, unit, emptyText, series, formatTick, formatValue }) {
    this.#options = { unit, emptyText, series, formatTick, formatValue };
    const plot = this.#plot;
    plot.ariaLabel = `${title}: line chart. Use the left and right arrow keys to read its values.`;
    const heading = html("figcaption", {}, html("h2", {}, title), this.#caption);
    figure.append(heading, plot, this.#legend, this.#announcement);

    for (const type of ["pointermove", "pointerdown"]) {
      plot.addEventListener(type, (event) => {
        const left = event.clientX - plot.getBoundingClientRect().left;
        this.#moveCursor(this.#timeScale().timeAt(left));
      });
    }
    plot.addEventListener("pointerleave", (event) => {
      if (event.pointerType !== "touch") this.#moveCursor(null);
    });
    plot.addEventListener("blur", () => this.#moveCursor(null));
    plot.addEventListener("keydown", (event) => this.#onKey(event));
    new ResizeObserver(() => this.#draw()).observe(plot);
  }

  /** `points` are oldest first, and each has a `time`. */
  show(points) {
    this.#points = points;
    this.#draw();
  }

  #moveCursor(time) {
    this.#cursor = time;
    this.#draw();
  }

  #onKey(event) {
    const last = this.#points.length - 1;
    const index = this.#points.indexOf(this.#selected());
    const moves = { ArrowLeft: index - 1, ArrowRight: index + 1, Home: 0, End: last };
    if (!(event.key in moves) || event.altKey || last < 0) return;
    event.preventDefault();
    this.#moveCursor(this.#points[Math.max(0, Math.min(moves[event.key], last))].time);
    // biome-ignore lint/performance/useDomNodeTextContent: it would run the entries together
    this.#announcement.textContent = this.#legend.innerText;
  }

  #selected() {
    const cursor = this.#cursor;
    if (cursor === null) return this.#points.at(-1);
    const distance = (point) => Math.abs(point.time - cursor);
    return this.#points.toSorted((a, b) => distance(a) - distance(b))[0];
  }

  #timeScale() {
    const end = this.#points.at(-1)?.time ?? Date.now();
    const covered = end - (this.#points[0]?.time ?? end);
    const span = SPANS.find((span) => covered <= span) ?? Math.max(...SPANS);
    const right = Math.max(this.#plot.clientWidth - MARGIN.right, MARGIN.left + 1);
    const pixelsPerMs = (right - MARGIN.left) / span;
    const x = (time) => Math.max(right - (end - time) * pixelsPerMs, MARGIN.left);
    const timeAt = (left) => end - (right - left) / pixelsPerMs;
    return { end, span, right, pixelsPerMs, x, timeAt };
  }

  #draw() {
    const { unit, emptyText, series, formatTick, formatValue } = this.#options;
    const scale = this.#timeScale();
    const values = this.#points.flatMap((point) => series.map(({ field }) => point[field] ?? 0));
    const max = Math.max(0, ...values);
    const ticks = valueTicks(max);
    const bottom = HEIGHT - MARGIN.bottom;
    const y = (value) => bottom - (value / Math.max(...ticks)) * (bottom - MARGIN.top);
    const selected = this.#selected();
    // A line that is zero throughout would only paint the axis in an alarming colour.
    const drawn = series.filter(({ field }) => this.#points.some((point) => point[field] > 0));

    const gridLine = (tick) => [
      svg("line", { x1: MARGIN.left, x2: scale.right, y1: y(tick), y2: y(tick) }),
      max > 0 && svg("text", { x: MARGIN.left - 8, y: y(tick) + 4 }, tick && formatTick(tick)),
    ];
    const empty = { class: "no-data", x: (MARGIN.left + scale.right) / 2, y: bottom / 2 - 8 };
    update(
      this.#plot,
      svg("g", { class: "value-axis" }, ticks.flatMap(gridLine)),
      timeAxis(scale, bottom),
      drawn.map((one) => line(this.#points, one, scale.x, y)),
      max === 0 && svg("text", empty, emptyText),
      this.#cursor !== null && selected && cursor(selected, drawn, scale.x, y),
    );
    update(this.#caption, `${unit}, last ${scale.span / MINUTE} minutes`);
    update(
      this.#legend,
      series.map(({ field, label, className }) =>
        html("span", { class: className }, label, " ", html("b", {}, formatValue(selected?.[field]))),
      ),
      html("time", {}, selected && format.time(selected.time)),
    );
  }
}

/** Round values from zero up to at least `max`. */
function valueTicks(max) {
  if (max === 0) return [0, 1, 2];
  const magnitude = 10 ** Math.floor(Math.log10(max / 4));
  const step = [1, 2, 5].map((factor) => factor * magnitude).find((step) => step >= max / 4) ?? 10 * magnitude;
  return Array.from({ length: Math.ceil(max / step) + 1 }, (_, index) => index * step);
}

function timeAxis({ end, span, right, pixelsPerMs, x }, bottom) {
  const step = TIME_STEPS.find((step) => step * pixelsPerMs >= MIN_TIME_LABEL_WIDTH) ?? 5 * MINUTE;
  const marks = [];
  for (let time = Math.ceil((end - span) / step) * step; time <= end; time += step) {
    const label = format.time(time).slice(0, step < MINUTE ? 8 : 5);
    marks.push(
      svg("line", { x1: x(time), x2: x(time), y1: bottom, y2: bottom + 4 }),
      x(time) + label.length * 3.5 < right && svg("text", { x: x(time), y: bottom + 18 }, label),
    );
  }
  return svg("g", { class: "time-axis" }, marks);
}

/** The line has gaps where a value is `null`. */
function line(points, { field, className, isFilled }, x, y) {
  /** @type {string[][][]} */
  const runs = [[]];
  for (const point of points) {
    if (point[field] === null) runs.push([]);
    else runs.at(-1)?.push([x(point.time).toFixed(1), y(point[field]).toFixed(1)]);
  }
  const paths = runs.filter((run) => run.length > 0);
  // `h0` makes a run of one point visible as a dot.
  const stroke = paths.map((run) => `M${run.join("L")}h0`).join("");
  const area = paths.map((run) => `M${run.join("L")}V${y(0)}H${run[0][0]}Z`).join("");
  return svg(
    "g",
    { class: className },
    isFilled && svg("path", { class: "area", d: area }),
    svg("path", { class: "line", d: stroke }),
  );
}

function cursor(point, series, x, y) {
  const cx = x(point.time);
  const dot = ({ field, className }) =>
    point[field] !== null && svg("circle", { class: className, cx, cy: y(point[field]), r: 4 });
  const rule = svg("line", { x1: cx, x2: cx, y1: MARGIN.top, y2: y(0) });
  return svg("g", { class: "cursor" }, rule, series.map(dot));
}
