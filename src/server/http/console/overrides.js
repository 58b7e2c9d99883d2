// The page that lists overrides and blocks, with one row for each layer of a key.

import { confirmAction, removeLayer } from "./actions.js";
import { canView, listedKey } from "./api.js";
import { byId, html, onClick, sentence, update } from "./dom.js";
import { escapeKey } from "./format.js";
import { LAYERS, describeExpiry, describeNote, describeSettings } from "./layers.js";
import { Listing } from "./listing.js";
import { navigateOnSubmit } from "./router.js";
import { accessNotice, column, keyLink, policyLink, tag } from "./widgets.js";

const TONES = { block: "bad", temporary: "warn", permanent: "" };

const card = byId("override-list");
const form = card.querySelector("form");

let isAdmin = false;

const compareText = new Intl.Collator("en", { numeric: true }).compare;
const depth = ({ layer }) => Object.keys(LAYERS).indexOf(layer);
const idOf = ({ policy, key, layer }) => JSON.stringify([policy, key, layer]);

const listing = new Listing(card, {
  path: "v1/overrides",
  field: "overrides",
  compare: (a, b) => compareText(a.policy, b.policy) || compareText(a.key, b.key) || depth(a) - depth(b),
  columns: () => [...["Key", "Policy", "Type", "Settings", "Expiry"].map((name) => column(name)), isAdmin && column("Action")],
  row,
});

export const overridesPage = {
  setRole(role) {
    isAdmin = role === "admin";
    form.hidden = !canView(role);
    listing.clear(accessNotice(role, "overrides and blocks"));
  },

  open({ policy = "", layer = "" }) {
    update(byId("override-message"));
    if (form.hidden) return;
    const keys = policy ? `No key in the policy ${policy}` : "No key";
    const what = Object.hasOwn(LAYERS, layer) ? `a ${LAYERS[layer].toLowerCase()}` : "an override or a block";
    const advice = isAdmin ? " You can add one on the Key lookup page." : "";
    listing.load({ policy, layer }, `${keys} has ${what}.${advice}`);
  },
};

function row(override) {
  const { policy, key, layer } = override;
  const label = `Remove the ${LAYERS[layer].toLowerCase()} of ${escapeKey(key)}`;
  return html(
    "tr",
    { "data-id": idOf(override) },
    html("th", { scope: "row" }, keyLink(override)),
    html("td", {}, policyLink(policy)),
    html("td", {}, tag(layer, TONES[layer])),
    html("td", {}, describeSettings(override), describeNote(override)),
    html("td", { class: "muted" }, describeExpiry(override)),
    isAdmin && html("td", {}, html("button", { type: "button", "aria-label": label, "data-remove": idOf(override) }, "Remove…")),
  );
}

navigateOnSubmit(form, "overrides");

onClick(card, (dataset) => {
  if (!dataset.remove) return;
  const override = listing.find((entry) => idOf(entry) === dataset.remove);
  update(byId("override-message"));
  confirmAction(listedKey(override), removeLayer(override), async (message) => {
    await listing.reload();
    update(byId("override-message"), sentence(message));
  });
});
