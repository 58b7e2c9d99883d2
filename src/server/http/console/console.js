// The console's entry point: pages, polling, the health banner, and signing in.

import { canView, request, token } from "./console/api.js";
import { setDeniedKeysRole, showMostDeniedKeys } from "./console/denied-keys.js";
import { closeDialog, openDialog } from "./console/dialog.js";
import { byId, html, onClick, sentence, svg, update } from "./console/dom.js";
import * as format from "./console/format.js";
import { lookupPage } from "./console/lookup.js";
import { showNodes } from "./console/nodes.js";
import { overridesPage } from "./console/overrides.js";
import { policyPage } from "./console/policy.js";
import { currentRoute } from "./console/router.js";
import { existing, showTraffic } from "./console/traffic.js";
import { usagePage } from "./console/usage.js";
import { warning } from "./console/widgets.js";

const POLL_INTERVAL_MS = 2000;
/** Set in the session's storage while the page reloads because its token has stopped working. */
const REVOKED_ITEM = "ratelimit-token-revoked";

/**
 * The pages by name. Each may have these methods:
 *
 * - `setRole(role)` removes whatever the role may not see, even if the page is hidden.
 * - `open(params, policies)` gets the URL's parameters, and the busiest policies for its defaults.
 * - `refresh()` is polled while the page is open.
 */
const PAGES = {
  overview: {},
  policy: policyPage,
  overrides: overridesPage,
  usage: usagePage,
  lookup: lookupPage,
};

const ICONS = {
  check: "M12 3a9 9 0 1 0 0 18a9 9 0 0 0 0-18M8 12.5l3 3l5-6",
  triangle: "M12 3.5L2.5 20h19zM12 10v4.5M12 17.2v.1",
  cross: "M8.3 3h7.4L21 8.3v7.4L15.7 21H8.3L3 15.7V8.3zM9 9l6 6M15 9l-6 6",
  lock: "M5 11h14v10H5zM8 11V7a4 4 0 0 1 8 0v4",
};

/** The server's health states, followed by those of the console itself. */
const STATES = {
  healthy: { label: "Healthy", tone: "good", icon: ICONS.check },
  warning: { label: "Warning", tone: "warn", icon: ICONS.triangle },
  under_replicated: { label: "Under-replicated", tone: "warn", icon: ICONS.triangle },
  unavailable: { label: "Unavailable", tone: "bad", icon: ICONS.cross },
  disconnected: { label: "No connection", tone: "bad", icon: ICONS.cross },
  locked: { label: "Token required", tone: "", icon: ICONS.lock },
};

/**
 * What the user may do with keys: `admin`, `viewer`, `client` or `anonymous`. It is `unknown` until
 * a stored token has been tried, and `probe` on the probe listener, which has no API for keys.
 */
let role = "unknown";
/** @type {number | null} When the numbers on the page were received, if there are any. */
let updatedAt = null;
/** Whether the node refused to show the cluster without a token. */
let isLocked = false;
/** The busiest policies, or `null` while the cluster is not shown. */
let policies = null;

function currentPageName() {
  const { page } = currentRoute();
  return Object.hasOwn(PAGES, page) ? page : "overview";
}

function openPage() {
  const name = currentPageName();
  /** @type {NodeListOf<HTMLElement>} */
  const pages = document.querySelectorAll("[data-page]");
  /** @type {NodeListOf<HTMLAnchorElement>} */
  const links = document.querySelectorAll("nav a");
  for (const page of pages) page.hidden = page.dataset.page !== name;
  for (const link of links) link.ariaCurrent = link.hash === `#${name}` ? "page" : null;
  if (policies) PAGES[name].open?.(currentRoute().params, policies);
}

async function refreshPage() {
  if (policies) await PAGES[currentPageName()].refresh?.();
}

/** @param {{ state: string, summary: string, action?: string | null, warnings?: string[] }} health */
function showBanner({ state, summary, action, warnings = [] }) {
  const { label, tone, icon } = STATES[state];
  const namesState = summary.toLowerCase().includes(label.toLowerCase());
  const banner = byId("banner");
  banner.className = tone;
  banner.dataset.state = state;
  update(
    banner,
    svg("svg", { viewBox: "0 0 24 24", "aria-hidden": true }, svg("path", { d: icon })),
    html(
      "div",
      {},
      html("p", { class: "summary" }, !namesState && [html("strong", {}, label), " "], html("span", {}, sentence(summary))),
      action && html("p", { class: "action" }, sentence(action)),
      warnings.length > 0 && html("ul", {}, warnings.map((text) => html("li", {}, sentence(text)))),
    ),
  );
  document.title = `${label} · Rate limiter console`;
}

/** `data` is `live`, `stale` or `none`. The style sheet greys out or hides the numbers by it. */
function showFreshness(data) {
  document.body.dataset.numbers = data;
  const text = { live: "Live", stale: `Last updated ${format.time(updatedAt)}`, none: null };
  update(byId("freshness"), text[data]);
}

async function refreshCluster() {
  if (isLocked && !token.get()) return;
  const bearer = token.get();
  const isStale = token.guard.watch();
  const response = await request("get", "/v1/cluster", { bearer });
  if (isStale()) return;
  isLocked = response.status === 401;
  if (response.ok) {
    const cluster = response.body;
    updatedAt = Date.now();
    showFreshness("live");
    showBanner(cluster.health);
    showTraffic(cluster, updatedAt);
    showNodes(cluster);
    update(byId("served-by"), `Served by node ${cluster.node.slice(0, 8)}, version ${cluster.version}`);
    const isFirst = policies === null;
    policies = existing(cluster.policies);
    if (isFirst) openPage();
  } else if (isLocked) {
    if (bearer) return dropRevokedToken();
    policies = null;
    updatedAt = null;
    showFreshness("none");
    showBanner({
      state: "locked",
      summary: "Sign in to see the cluster.",
      action: "If you have no token, open the console at the node's `probe_listen` address instead.",
    });
  } else {
    showFreshness(updatedAt ? "stale" : "none");
    const problem = response.status ? "could not report the cluster's status" : "is not responding";
    const age = updatedAt ? ` The numbers below are from ${format.time(updatedAt)}.` : "";
    showBanner({
      state: "disconnected",
      summary: `The node at ${location.host} ${problem}.${age}`,
      action: "Open the console on another node, or run `ratelimitctl status`. This page reconnects automatically.",
      warnings: response.status ? [response.message] : [],
    });
  }
}

/** Also finds the role of a stored token, and notices when a reload has changed or revoked it. */
async function refreshSession() {
  const bearer = token.get();
  if (!bearer || role === "probe") return;
  const isStale = token.guard.watch();
  const response = await request("get", "/v1/token", { bearer });
  if (isStale()) return;
  if (response.status === 401 || response.code === "no-token") return dropRevokedToken();
  if (response.ok && response.body.role !== role) setRole(response.body.role);
  if (!canView(role)) return;
  const hotKeys = await request("get", "/v1/hot-keys", { bearer });
  if (!isStale()) showMostDeniedKeys(hotKeys);
}

function setRole(value) {
  role = value;
  const isSignedIn = canView(role) || role === "client";
  byId("role").hidden = !isSignedIn;
  byId("role").textContent = role;
  byId("session").hidden = role === "probe";
  byId("session").textContent = token.get() ? "Sign out" : "Sign in";

  setDeniedKeysRole(role);
  for (const page of Object.values(PAGES)) page.setRole?.(role);
  openPage();
}

function signIn() {
  const paragraphs = [
    "`tools/dev` and `ratelimitd dev` print the admin token when they start. `ratelimitd start` keeps it in `data/admin.token`. For any other cluster, ask its operator for a token.",
    "With an admin token, you can view and change keys. With a viewer token, you can only view them. With a client token, you can only look up a key's usage. The token is stored only in this browser tab.",
  ];
  openDialog({
    title: "Sign in",
    text: paragraphs.map((text) => html("p", {}, sentence(text))),
    fields: ["sign-in-fields"],
    button: "Sign in",
    submit: async (values) => {
      const bearer = values.token.trim();
      const response = await request("get", "/v1/token", { bearer });
      if (response.status === 401) return "This token is not valid.";
      if (!response.ok) return response.message;
      token.set(bearer);
      update(byId("session-notice"));
      const isStale = token.guard.watch();
      // The pages take their defaults from the policies, of which this token may have only some.
      await refreshCluster();
      if (!isStale()) setRole(response.body.role);
      refreshSession();
      return null;
    },
  });
}

/** A reload is the one sure way to forget all that the token has shown. */
function forgetSession() {
  token.clear();
  document.body.hidden = true;
  location.reload();
}

function signOut() {
  // The parameters may name a key.
  history.replaceState(null, "", `#${currentPageName()}`);
  forgetSession();
}

/** The URL stays, so that the user is back on the same page after signing in again. */
function dropRevokedToken() {
  sessionStorage.setItem(REVOKED_ITEM, "true");
  forgetSession();
}

/** Waits for each refresh to finish, so that requests cannot pile up at a slow node. */
async function poll(refresh) {
  try {
    if (!document.hidden) await refresh();
  } finally {
    setTimeout(poll, POLL_INTERVAL_MS, refresh);
  }
}

byId("session").addEventListener("click", () => (token.get() ? signOut() : signIn()));

onClick(document, (dataset) => {
  if (dataset.signIn) signIn();
});

addEventListener("hashchange", () => {
  closeDialog();
  openPage();
  scrollTo(0, 0);
});

// A hidden tab does not poll, so its numbers are old when it comes back.
document.addEventListener("visibilitychange", () => {
  if (document.hidden) return;
  if (updatedAt && Date.now() - updatedAt > 5 * POLL_INTERVAL_MS) showFreshness("stale");
  refreshCluster();
});

if (sessionStorage.getItem(REVOKED_ITEM)) {
  sessionStorage.removeItem(REVOKED_ITEM);
  update(byId("session-notice"), warning("You were signed out, because the node no longer accepts your token. It may have been revoked or replaced."));
}
showFreshness("none");
setRole(role);
poll(refreshCluster);
// Only the main listener serves the API's description.
const { status } = await request("head", "/openapi.json", { bearer: null });
if (status === 404) setRole("probe");
else if (!token.get()) setRole("anonymous");
poll(refreshSession);
poll(refreshPage);
