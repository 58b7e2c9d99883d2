// @ts-check
// The page that lists a policy's keys by how much of their limits they have used.

/** @import { KeyUsage, LimitUsage } from "./types" */
import { canView, request } from "./api.js";
import { byId, html, update } from "./dom.js";
import * as format from "./format.js";
import { Listing } from "./listing.js";
import { NEAR_SHARE, compactMeter, toneOf } from "./meter.js";
import { navigateOnSubmit } from "./router.js";
import { accessNotice, column, keyLink, placeholder, tag } from "./widgets.js";

const card = byId("usage-list");
const form = /** @type {HTMLFormElement} */ (card.querySelector("form"));

/** @type {Listing<KeyUsage>} */
const listing = new Listing(card, {
  compare: (a, b) => b.share - a.share || a.key.localeCompare(b.key),
  columns: () => [column("Key"), column("Usage", "number"), column("Limits")],
  row,
});

export const usagePage = {
  /** @param {string} role */
  setRole(role) {
    form.hidden = !canView(role);
    listing.clear(accessNotice(role, "usage by key"));
  },

  /**
   * @param {Record<string, string>} params
   * @param {{ name: string, store_keys: boolean }[]} policies
   */
  open(params, policies) {
    if (form.hidden) return;
    const names = policies.filter((policy) => policy.store_keys).map(({ name }) => name);
    names.sort();
    update(byId("usage-policy-names"), names.map((value) => html("option", { value })));

    const { policy = names[0], min_share = String(NEAR_SHARE), type = "" } = params;
    if (!policy) {
      listing.clear(placeholder("Enter the name of a policy. Keys can be listed only if their policy has `store_keys = true`."));
      return;
    }
    const query = { policy, min_share: Number(min_share), type: /** @type {LimitUsage["type"]} */ (type) };
    listing.load({
      filter: { policy, min_share, type },
      async readPage(paging) {
        const response = await request("get", "/v1/usage", { query: { ...query, ...paging } });
        return response.ok ? { ...response, body: { ...response.body, entries: response.body.keys } } : response;
      },
      describeEmpty: async () => "No keys match these filters.",
    });
  },

  refresh: () => listing.retry(),
};

/** @param {KeyUsage} usage */
function row(usage) {
  const { key, tier, share, limits, block } = usage;
  const caption = [tier && `tier ${tier}`, block && "blocked"].filter(Boolean).join(", ");
  return html(
    "tr",
    { "data-id": key },
    html("th", { scope: "row" }, keyLink(usage), caption !== "" && html("div", { class: "caption" }, caption)),
    html("td", { class: "number" }, tag(format.percent(share), toneOf(share))),
    html("td", {}, html("div", { class: "compact-meters" }, limits.map(compactMeter))),
  );
}

navigateOnSubmit(form, "usage");
