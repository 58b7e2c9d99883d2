// Splits a policy file into its settings, and compares two versions setting by setting.
//
// This is no TOML parser. It reads the node's canonical form of the file, which has one setting on
// each line, and no comments.

/** Matches `[policy.api]` and `[policy."api.v2".tier]`. */
const POLICY_HEADER = /^\[policy\.(?:"(?<quoted>[^"]+)"|(?<bare>[\w-]+))(?:\.(?<table>\w+))?\]$/;
/** A quoted name may itself contain ` = `. */
const SETTING = /^(?<name>"(?:\\.|[^"\\])*"|\S+) = (?<value>.*)$/s;

/**
 * Returns the file's settings, such as `{ policy: "api", name: "tier.pro", value: '"600/min"' }`.
 * `policy` is `null` for those outside any policy.
 */
export function parseSettings(text) {
  const settings = [];
  let policy = null;
  let prefix = "";
  let envoyTables = 0;
  for (const line of text.split("\n")) {
    const header = line.match(POLICY_HEADER)?.groups;
    const setting = line.match(SETTING)?.groups;
    if (header) {
      policy = header.quoted ?? header.bare;
      prefix = header.table ? `${header.table}.` : "";
    } else if (line.startsWith("[[envoy")) {
      // These tables have no names, and their order matters.
      policy = null;
      prefix = `envoy.${++envoyTables}.`;
    } else if (setting) {
      settings.push({ policy, name: prefix + setting.name, value: setting.value });
    }
  }
  return settings;
}

/** Returns the settings that are in only one version, each with `change` as `removed` or `added`. */
export function compareSettings(before, after) {
  const onlyIn = (settings, others, change) => {
    const known = new Set(others.map((setting) => JSON.stringify(setting)));
    const unique = settings.filter((setting) => !known.has(JSON.stringify(setting)));
    return unique.map((setting) => ({ ...setting, change }));
  };
  const changes = [...onlyIn(before, after, "removed"), ...onlyIn(after, before, "added")];
  // The sort is stable, so a setting's new value follows its old one.
  return changes.sort((a, b) => a.name.localeCompare(b.name));
}
