// @ts-check
// A table of keys that the API lists with a cursor.
//
// The API's pages are unordered and may be empty. So this reads many of them, and then sorts,
// searches and pages what it has read. A listing involves every node, so only a failed one is
// polled.

/** @import { Reply } from "./types" */
import { StaleGuard } from "./api.js";
import { html, inputOf, onClick, update } from "./dom.js";
import * as format from "./format.js";
import { escapeKey } from "./key-names.js";
import { errorMessage, placeholder, table } from "./widgets.js";

const ROWS_PER_PAGE = 25;
const PAGE_TIMEOUT_MS = 5000;
/** Reading pauses after this many entries or requests, until the user asks for more. */
const MAX_ENTRIES_PER_READ = 10_000;
const MAX_REQUESTS_PER_READ = 100;

/**
 * What to list.
 * @template Entry
 * @typedef {object} Source
 * @property {Record<string, string>} filter The values of the form's fields.
 * @property {(paging: { cursor?: string, timeout_ms: number }) => Promise<Reply<Page<Entry>>>} readPage
 * @property {() => Promise<string>} describeEmpty Says why there are no entries.
 */

/**
 * @template Entry
 * @typedef {{ entries: Entry[], next_cursor: string | null }} Page
 */

/**
 * A source, and what has been read of it.
 * @template Entry
 * @typedef {object} Scan
 * @property {Source<Entry>} source
 * @property {"reading" | "complete" | "paused" | "failed" | "refused"} state
 * @property {Entry[]} entries
 * @property {number} startedAt
 * @property {string} [cursor]
 * @property {string} [message] Why it has failed, or why it is empty.
 */

/** @template {{ key: string }} Entry */
export class Listing {
  #options;
  #form;
  #search;
  #body;
  /**
   * It is `null` while a notice is shown.
   * @type {Scan<Entry> | null}
   */
  #scan = null;
  #guard = new StaleGuard();
  #pageIndex = 0;

  /**
   * `compare` orders the entries, `row` renders one, and `columns` returns the header cells.
   * @param {HTMLElement} card
   * @param {{ compare: (a: Entry, b: Entry) => number, columns: () => unknown[], row: (entry: Entry) => HTMLElement }} options
   */
  constructor(card, options) {
    this.#options = options;
    this.#form = card.querySelector("form");
    this.#search = /** @type {HTMLInputElement} */ (card.querySelector("[type=search]"));
    this.#body = card.querySelector(".listing");

    this.#search.addEventListener("input", () => this.#turnTo(0));
    onClick(this.#body, (dataset) => {
      if (dataset.turnTo) this.#turnTo(Number(dataset.turnTo));
      if (dataset.readMore && this.#scan) this.#start(this.#scan);
    });
  }

  /**
   * Forgets all keys, and shows `notice` instead.
   * @param {HTMLElement} notice
   */
  clear(notice) {
    this.#guard.invalidate();
    this.#scan = null;
    this.#search.value = "";
    update(this.#body, notice);
  }

  /**
   * Lists from the start.
   * @param {Source<Entry>} source
   */
  load(source) {
    for (const [name, value] of Object.entries(source.filter)) inputOf(this.#form, name).value = value;
    const isSameFilter = JSON.stringify(source.filter) === JSON.stringify(this.#scan?.source.filter);
    if (!isSameFilter) this.#pageIndex = 0;
    this.#guard.invalidate();
    this.#scan = { source, entries: [], state: "reading", startedAt: Date.now() };
    return this.#start(this.#scan);
  }

  async reload() {
    if (this.#scan) await this.load(this.#scan.source);
  }

  /** Continues a listing that has failed. Its error stays on the page until that succeeds. */
  async retry() {
    const scan = this.#scan;
    if (scan?.state !== "failed") return;
    if (scan.entries.length === 0) scan.startedAt = Date.now();
    await this.#read(scan);
  }

  /** @param {(entry: Entry) => boolean} predicate */
  find(predicate) {
    return this.#scan?.entries.find(predicate);
  }

  /** @param {Scan<Entry>} scan */
  #start(scan) {
    scan.state = "reading";
    this.#draw();
    return this.#read(scan);
  }

  /** @param {Scan<Entry>} scan */
  async #read(scan) {
    const state = await this.#readPages(scan);
    if (state === "complete" && scan.entries.length === 0) scan.message = await scan.source.describeEmpty();
    scan.state = state;
    scan.entries.sort(this.#options.compare);
    this.#draw();
  }

  /**
   * Returns the scan's next state.
   * @param {Scan<Entry>} scan
   */
  async #readPages(scan) {
    const maxEntries = scan.entries.length + MAX_ENTRIES_PER_READ;
    const isStale = this.#guard.watch();
    for (let sent = 0; sent < MAX_REQUESTS_PER_READ; sent++) {
      const response = await scan.source.readPage({ cursor: scan.cursor, timeout_ms: PAGE_TIMEOUT_MS });
      if (!response.ok) {
        scan.message = response.message;
        return response.isRefused ? "refused" : "failed";
      }
      scan.entries.push(...response.body.entries);
      if (!response.body.next_cursor) return "complete";
      scan.cursor = response.body.next_cursor;
      if (isStale() || scan.entries.length >= maxEntries) break;
    }
    return "paused";
  }

  /** @param {number} pageIndex */
  #turnTo(pageIndex) {
    this.#pageIndex = pageIndex;
    this.#draw();
  }

  #draw() {
    const scan = this.#scan;
    if (!scan) return;
    if (scan.state === "reading") return update(this.#body, placeholder("Loading…"));

    const needle = this.#search.value.toLowerCase();
    const matches = scan.entries.filter(({ key }) => [key, escapeKey(key)].some((text) => text.toLowerCase().includes(needle)));
    const notice = scan.state !== "complete" && incompleteNotice(scan);
    if (scan.entries.length === 0) return update(this.#body, notice || placeholder(scan.message));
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

/**
 * The attribute `disabled` would take the focus away on the last page.
 * @param {string} label
 * @param {number} pageIndex
 * @param {number} pageCount
 */
function pageButton(label, pageIndex, pageCount) {
  const exists = pageIndex >= 0 && pageIndex < pageCount;
  return html("button", { type: "button", "aria-disabled": !exists, "data-turn-to": exists && pageIndex }, label);
}

/** @param {Pick<Scan<unknown>, "state" | "message" | "entries">} scan */
function incompleteNotice({ state, message, entries }) {
  const hasFailed = state !== "paused";
  const count = format.plural(entries.length, "entry", "entries");
  const extent = `This list is incomplete. Sorting and searching apply only to the ${count} loaded so far.`;
  return html(
    "div",
    { class: `notice ${hasFailed ? "bad" : "warn"}` },
    html("div", {}, hasFailed && errorMessage(message), (!hasFailed || entries.length > 0) && html("p", {}, extent)),
    !hasFailed && html("button", { type: "button", "data-read-more": true }, "Load more"),
  );
}
