// A table of keys that the API lists with a cursor.
//
// The API's pages are unordered and may be empty. So this reads many of them, and then sorts,
// searches and pages what it has read. It does not poll, because a listing involves every node.

import { request, StaleGuard } from "./api.js";
import { html, onClick, update } from "./dom.js";
import * as format from "./format.js";
import { withQuery } from "./router.js";
import { errorMessage, placeholder, table } from "./widgets.js";

const ROWS_PER_PAGE = 25;
const PAGE_TIMEOUT_MS = 5000;
/** Reading pauses after this many entries or requests, until the user asks for more. */
const MAX_ENTRIES_PER_READ = 10_000;
const MAX_REQUESTS_PER_READ = 100;

export class Listing {
  #options;
  #form;
  #search;
  #body;
  /** The filter and what has been read for it, or `null` while a notice is shown. */
  #scan = null;
  #guard = new StaleGuard();
  #pageIndex = 0;

  /**
   * The responses of `path` have their entries in `field`. `compare` orders the entries, `row`
   * renders one, and `columns` returns the header cells.
   */
  constructor(card, { path, field, compare, columns, row }) {
    this.#options = { path, field, compare, columns, row };
    this.#form = card.querySelector("form");
    this.#search = card.querySelector("[type=search]");
    this.#body = card.querySelector(".listing");

    this.#search.addEventListener("input", () => this.#turnTo(0));
    onClick(this.#body, (dataset) => {
      if (dataset.turnTo) this.#turnTo(Number(dataset.turnTo));
      if (dataset.readMore) this.#read();
    });
  }

  /** Forgets all keys, and shows `notice` instead. */
  clear(notice) {
    this.#guard.invalidate();
    this.#scan = null;
    this.#search.value = "";
    update(this.#body, notice);
  }

  /** Lists from the start. `filter` has the API's parameters, which also name the form's fields. */
  load(filter, emptyText) {
    for (const [name, value] of Object.entries(filter)) this.#form.elements[name].value = value;
    const isSameFilter = JSON.stringify(filter) === JSON.stringify(this.#scan?.filter);
    if (!isSameFilter) this.#pageIndex = 0;
    this.#guard.invalidate();
    this.#scan = { filter, emptyText, entries: [], cursor: null, state: "reading", startedAt: Date.now() };
    return this.#read();
  }

  async reload() {
    if (this.#scan) await this.load(this.#scan.filter, this.#scan.emptyText);
  }

  find(predicate) {
    return this.#scan.entries.find(predicate);
  }

  async #read() {
    const scan = this.#scan;
    scan.state = "reading";
    this.#draw();
    scan.state = await this.#readPages(scan);
    scan.entries.sort(this.#options.compare);
    this.#draw();
  }

  /** Returns the scan's next state: `complete`, `paused` or `failed`. */
  async #readPages(scan) {
    const { path, field } = this.#options;
    const maxEntries = scan.entries.length + MAX_ENTRIES_PER_READ;
    const isStale = this.#guard.watch();
    for (let sent = 0; sent < MAX_REQUESTS_PER_READ; sent++) {
      const params = { ...scan.filter, cursor: scan.cursor, timeout_ms: PAGE_TIMEOUT_MS };
      const response = await request(withQuery(path, params));
      if (!response.ok) {
        scan.error = response.message;
        return "failed";
      }
      scan.entries.push(...response.body[field]);
      scan.cursor = response.body.next_cursor;
      if (!scan.cursor) return "complete";
      if (isStale() || scan.entries.length >= maxEntries) break;
    }
    return "paused";
  }

  #turnTo(pageIndex) {
    this.#pageIndex = pageIndex;
    this.#draw();
  }

  #draw() {
    const scan = this.#scan;
    if (!scan) return;
    if (scan.state === "reading") return update(this.#body, placeholder("Loading…"));

    const needle = this.#search.value.toLowerCase();
    const matches = scan.entries.filter(({ key }) => key.toLowerCase().includes(needle));
    const notice = scan.state !== "complete" && incompleteNotice(scan);
    if (scan.entries.length === 0) return update(this.#body, notice || placeholder(scan.emptyText));
    if (matches.length === 0) return update(this.#body, notice, placeholder("No keys match your search."));

    const pageCount = Math.ceil(matches.length / ROWS_PER_PAGE);
    const pageIndex = Math.min(this.#pageIndex, pageCount - 1);
    const first = pageIndex * ROWS_PER_PAGE;
    const rows = matches.slice(first, first + ROWS_PER_PAGE).map(this.#options.row);
    const range = `${format.count(first + 1)}–${format.count(first + rows.length)} of ${format.count(matches.length)}`;
    const footer = html(
      "footer",
      {},
      html("span", { "aria-live": "polite" }, `${range}, as of ${format.time(scan.startedAt)}`),
      pageCount > 1 && pageButton("Previous", pageIndex - 1, pageCount),
      pageCount > 1 && pageButton("Next", pageIndex + 1, pageCount),
    );
    update(this.#body, notice, table(this.#options.columns(), rows), footer);
  }
}

/** The attribute `disabled` would take the focus away on the last page. */
function pageButton(label, pageIndex, pageCount) {
  const exists = pageIndex >= 0 && pageIndex < pageCount;
  return html("button", { type: "button", "aria-disabled": !exists, "data-turn-to": exists && pageIndex }, label);
}

function incompleteNotice({ state, error, entries }) {
  const hasFailed = state === "failed";
  const count = format.plural(entries.length, "entry", "entries");
  const extent = `This list is incomplete. Sorting and searching apply only to the ${count} loaded so far.`;
  return html(
    "div",
    { class: `notice ${hasFailed ? "bad" : "warn"}` },
    html("div", {}, hasFailed && errorMessage(error), (!hasFailed || entries.length > 0) && html("p", {}, extent)),
    html("button", { type: "button", "data-read-more": true }, hasFailed ? "Try again" : "Load more"),
  );
}
