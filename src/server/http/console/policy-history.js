// A policy's settings, and what each kept version of the policy file changed in them.

import { canView, request, StaleGuard } from "./api.js";
import { byId, html, update } from "./dom.js";
import * as format from "./format.js";
import { escapeKey } from "./key-names.js";
import { compareSettings, parseSettings } from "./policy-file.js";
import { accessNotice, errorMessage, placeholder, tag } from "./widgets.js";

/** A policy can have thousands of file overrides. */
const MAX_LINES = 100;
const MAX_NAMES = 5;

let role = "unknown";
/**
 * What is shown. `etag` is that of the newest version.
 * @type {{ policy: string, etag?: string | null, isRefused?: boolean } | null}
 */
let current = null;
const guard = new StaleGuard();
/** The settings of each kept version by its ETag. A version never changes, so it is read once. */
let cache = new Map();

export function setHistoryRole(value) {
  role = value;
  cache = new Map();
  openHistory(null);
}

export function openHistory(policy) {
  guard.invalidate();
  current = policy && canView(role) ? { policy } : null;
  update(byId("policy-settings"), accessNotice(role, "the policy's settings"));
  update(byId("policy-history"), accessNotice(role, "the policy's history"));
}

export async function refreshHistory() {
  if (!current || current.isRefused) return;
  const isStale = guard.watch();
  const { versions, failure } = await readVersions();
  if (isStale()) return;
  if (failure) {
    current.isRefused = failure.isRefused;
    current.etag = null;
    update(byId("policy-settings"), placeholder("The policy file could not be read."));
    update(byId("policy-history"), html("div", { class: "placeholder" }, errorMessage(failure.message)));
  } else if (versions.length === 0) {
    for (const id of ["policy-settings", "policy-history"]) update(byId(id), placeholder("No policy file has been applied yet."));
  } else if (versions[0].etag !== current.etag) {
    current.etag = versions[0].etag;
    cache = new Map(versions.map(({ etag, settings }) => [etag, settings]));
    show(current.policy, versions);
  }
}

/** Returns the `versions` with their `settings`, newest first, or a response as the `failure`. */
async function readVersions() {
  const list = await request("get", "/v1/policies/history");
  if (!list.ok) return { failure: list };
  const versions = list.body.versions.map((version) => ({ ...version, settings: cache.get(version.etag) }));
  for (const version of versions) {
    if (cache.has(version.etag)) continue;
    const file = await request("get", "/v1/policies/history/{version}", { path: { version: String(version.version) }, query: { canonical: 1 } });
    // The text of an old version can be lost, and then it has no `settings`.
    const isLost = file.status === 404 && version !== versions[0];
    if (!file.ok && !isLost) return { failure: file };
    if (file.ok) version.settings = parseSettings(file.body);
  }
  return { versions };
}

const ofPolicy = (settings, policy) => settings.filter((setting) => setting.policy === policy);

function show(policy, versions) {
  const active = ofPolicy(versions[0].settings, policy);
  update(byId("policy-settings"), active.length > 0 ? lines(active) : placeholder("This policy is not in the policy file."));

  const item = ({ version, applied_at_ms, applied_by, settings }, index) => {
    const previous = versions[index + 1];
    const header = html(
      "header",
      {},
      html("b", {}, `Version ${version}`),
      html("span", {}, "by ", html("bdi", {}, applied_by)),
      index === 0 && tag("Active", "good"),
      html("time", { class: "caption" }, format.dateTime(applied_at_ms)),
    );
    return html("li", { "data-id": version }, header, describeVersion(policy, previous?.settings, settings));
  };
  update(byId("policy-history"), html("ol", {}, versions.map(item)));
}

const remark = (text) => html("p", { class: "muted" }, text);

function describeVersion(policy, before, after) {
  if (!after) return remark("The text of this version is no longer available.");
  if (before) return describeChanges(policy, before, after);
  const own = ofPolicy(after, policy);
  if (own.length === 0) return remark("This policy is not in this version.");
  return [remark("There is no earlier version to compare with."), lines(own)];
}

function describeChanges(policy, before, after) {
  const changes = compareSettings(before, after);
  if (changes.length === 0) return remark("No settings changed.");

  const own = ofPolicy(changes, policy);
  const names = new Set(changes.map((setting) => setting.policy ?? setting.name.split(".")[0]));
  if (own.length > 0) names.delete(policy);
  const rest = names.size > MAX_NAMES ? ` and ${format.count(names.size - MAX_NAMES)} more` : "";
  const others = [...names].slice(0, MAX_NAMES).join(", ") + rest;
  if (own.length === 0) return remark(`This policy did not change. Other changes: ${others}.`);
  return [lines(own), names.size > 0 && remark(`Other changes: ${others}.`)];
}

function lines(settings) {
  const line = ({ name, value, change }) => {
    const element = { removed: "del", added: "ins" }[change] ?? "div";
    return html(element, {}, `${escapeKey(name)} = ${escapeKey(String(value))}`);
  };
  const omitted = settings.length - MAX_LINES;
  return html(
    "div",
    { class: "settings" },
    settings.slice(0, MAX_LINES).map(line),
    omitted > 0 && remark(`… and ${format.plural(omitted, "more line")}`),
  );
}
