// The page that lists a policy's keys by how much of their limits they have used.

import { byId, html, update } from "./dom.js";
import * as format from "./format.js";
import { Listing } from "./listing.js";
import { NEAR_SHARE, compactMeter, toneOf } from "./meter.js";
import { navigateOnSubmit } from "./router.js";
import { accessNotice, column, keyLink, placeholder, tag } from "./widgets.js";

const card = byId("usage-list");
const form = card.querySelector("form");

const listing = new Listing(card, {
  path: "v1/usage",
  field: "keys",
  compare: (a, b) => b.share - a.share || a.key.localeCompare(b.key),
  columns: () => [column("Key"), column("Used", "number"), column("Limits")],
  row,
});

export const usagePage = {
  setRole(role) {
    form.hidden = role !== "admin";
    listing.clear(accessNotice(role, "Keys and their usage"));
  },

  open(params, policies) {
    if (form.hidden) return;
    const names = policies.filter((policy) => policy.store_keys).map(({ name }) => name);
    names.sort();
    update(byId("usage-policy-names"), names.map((value) => html("option", { value })));

    const { policy = names[0], min_share = String(NEAR_SHARE), type = "" } = params;
    if (!policy) {
      listing.clear(placeholder("Enter a policy that has `store_keys = true`. Only such a policy can list its keys."));
      return;
    }
    const amount = Number(min_share) > 0 ? `${format.percent(Number(min_share))} or more` : "any";
    const limit = type ? "a limit of this type" : "a limit";
    listing.load({ policy, min_share, type }, `No key of ${policy} has used ${amount} of ${limit}.`);
  },
};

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
