// @ts-check
// The page that lists overrides and blocks, with one row for each layer of a key.

/** @import { Layer, Override } from "./types" */
import { confirmRemoval } from "./actions.js";
import { canView, readPolicy, request } from "./api.js";
import { byId, html, onClick, sentence, update } from "./dom.js";
import { escapeKey, listedKey } from "./key-names.js";
import { LAYERS, describeExpiry, describeNote, describeSettings } from "./layers.js";
import { Listing } from "./listing.js";
import { navigateOnSubmit } from "./router.js";
import { accessNotice, column, keyLink, policyLink, tag } from "./widgets.js";

const TONES = { block: "bad", temporary: "warn", permanent: "" };

const card = byId("override-list");
const form = /** @type {HTMLFormElement} */ (card.querySelector("form"));

let isAdmin = false;

const compareText = new Intl.Collator("en", { numeric: true }).compare;
/** @param {Override} override */
const depth = ({ layer }) => Object.keys(LAYERS).indexOf(layer);
/** @param {Override} override */
const idOf = ({ policy, key, layer }) => JSON.stringify([policy, key, layer]);

/** @type {Listing<Override>} */
const listing = new Listing(card, {
  compare: (a, b) => compareText(a.policy, b.policy) || compareText(a.key, b.key) || depth(a) - depth(b),
  columns: () => [...["Key", "Policy", "Type", "Settings", "Expiry"].map((name) => column(name)), isAdmin && column("Action")],
  row,
});

export const overridesPage = {
  /** @param {string} role */
  setRole(role) {
    isAdmin = role === "admin";
    form.hidden = !canView(role);
    listing.clear(accessNotice(role, "overrides and blocks"));
  },

  /** @param {{ policy?: string, layer?: Layer }} params */
  open({ policy = "", layer }) {
    update(byId("override-message"));
    if (form.hidden) return;
    listing.load({
      filter: { policy, layer: layer ?? "" },
      async readPage(paging) {
        const response = await request("get", "/v1/overrides", { query: { policy, layer, ...paging } });
        return response.ok ? { ...response, body: { ...response.body, entries: response.body.overrides } } : response;
      },
      describeEmpty: () => describeEmpty(policy, layer),
    });
  },

  refresh: () => listing.retry(),
};

/**
 * Overrides outlive their policy, so the node lists them under any name, even a misspelt one.
 * @param {string} policy
 * @param {Layer | undefined} layer
 */
async function describeEmpty(policy, layer) {
  const isUnknown = policy && (await readPolicy(policy)).code === "unknown-policy";
  if (isUnknown) return `No policy is named ${policy}. Check its spelling.`;
  const keys = policy ? `No key in the policy ${policy}` : "No key";
  const what = layer ? `a ${LAYERS[layer].toLowerCase()}` : "an override or a block";
  const advice = isAdmin ? " You can add one on the Key lookup page." : "";
  return `${keys} has ${what}.${advice}`;
}

/** @param {Override} override */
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
  const override = dataset.remove && listing.find((entry) => idOf(entry) === dataset.remove);
  if (!override) return;
  update(byId("override-message"));
  const subject = {
    target: listedKey(override),
    shownKey: override.key,
    /** @param {string} message */
    async onChange(message) {
      await listing.reload();
      update(byId("override-message"), sentence(message));
    },
  };
  confirmRemoval(subject, override.layer, override);
});
