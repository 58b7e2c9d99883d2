// The table of nodes, and a ring with one arc for each node's share of the slots.

import { byId, html, svg, update } from "./dom.js";
import * as format from "./format.js";

const RADIUS = 68;
const LABEL_RADIUS = 91;
const COLOURS = 6;
/** The smallest share that has room for a label. */
const LABELLED_SHARE = 0.04;

const hasLeft = (node) => node.state === "left" || node.state === "removed";

export function showNodes(cluster) {
  const nodes = cluster.nodes
    .filter((node) => !hasLeft(node) || node.slots > 0)
    .sort((a, b) => a.address.localeCompare(b.address, "en", { numeric: true }))
    .map((node, index) => ({
      ...node,
      number: index + 1,
      share: node.slots / cluster.slot_count,
      isDown: !node.reachable,
      colour: node.reachable ? `colour-${index % COLOURS}` : "down",
    }));
  update(byId("ring"), ring(nodes, cluster.slot_count));
  update(byId("node-rows"), nodes.map((node) => row(node, cluster.node)));

  const replicas = format.plural(cluster.replicas, "replica");
  const slots = format.plural(cluster.slot_count, "slot");
  // A cluster with too few nodes does not have the configured number of replicas.
  update(byId("nodes-caption"), nodes.length < cluster.replicas ? slots : `${slots}, ${replicas} each`);

  const address = (id) => cluster.nodes.find((node) => node.id === id)?.address ?? id;
  const moves = cluster.hand_offs.map(
    ({ from, to, slots }) => `${format.plural(slots, "slot")} from ${address(from)} to ${address(to)}`,
  );
  update(byId("hand-offs"), moves.length > 0 && `Handing off ${moves.join("; ")}.`);
}

/** A node that is up gets one arc for its available slots, and a hatched one for the others. */
function partsOf(node, slotCount) {
  if (node.isDown) return [{ ...node, problem: "down" }];
  const available = { ...node, share: (node.slots - node.unavailable_slots) / slotCount };
  const unavailable = { ...node, share: node.unavailable_slots / slotCount, colour: "down", problem: "unavailable" };
  return [available, unavailable].filter((part) => part.share > 0);
}

function ring(nodes, slotCount) {
  const unowned = slotCount - nodes.reduce((sum, node) => sum + node.slots, 0);
  const parts = nodes.flatMap((node) => partsOf(node, slotCount));
  if (unowned > 0) {
    parts.push({ number: "?", address: "No owner", share: unowned / slotCount, colour: "down" });
  }
  // After a failover, a node that is down owns nothing. It keeps a sliver so that it is not missed.
  const size = (part) => part.share || LABELLED_SHARE;
  const total = parts.reduce((sum, part) => sum + size(part), 0);
  let end = 0;
  const arcs = parts.map((part) => {
    const start = end;
    end += size(part) / total;
    return arc(part, start, end, size(part) >= LABELLED_SHARE);
  });
  const up = nodes.filter((node) => !node.isDown).length;
  return [
    ...arcs,
    svg("text", { class: "total", y: -7 }, `${up} of ${nodes.length}`),
    svg("text", { class: "muted", y: 15 }, nodes.length === 1 ? "node up" : "nodes up"),
  ];
}

/** `start` and `end` are fractions of a turn, clockwise from the top. */
function arc({ number, address, share, colour, problem }, start, end, isLabelled) {
  const at = (turn, radius) => ({
    x: radius * Math.sin(turn * 2 * Math.PI),
    y: -radius * Math.cos(turn * 2 * Math.PI),
  });
  const middle = (start + end) / 2;
  const gap = end - start < 1 ? Math.min(0.003, (end - start) / 4) : 0;
  // Two halves, because a single SVG arc cannot be a full circle.
  const [from, ...rest] = [start + gap, middle, end - gap].map((turn) => at(turn, RADIUS));
  const halves = rest.map(({ x, y }) => `A${RADIUS} ${RADIUS} 0 0 1 ${x} ${y}`);
  const label = at(middle, LABEL_RADIUS);
  const side = label.x > 30 ? "right" : label.x < -30 ? "left" : "middle";
  if (side === "middle") label.y *= 1.04;
  const text = share === 0 ? "down" : `${Math.round(share * 100)} %`;
  return svg(
    "g",
    { class: `arc ${colour}` },
    svg("title", {}, `${address}: ${format.percent(share)}${problem ? `, ${problem}` : ""}`),
    svg("path", { d: `M${from.x} ${from.y}${halves.join("")}` }),
    isLabelled && svg("text", { class: "index", ...at(middle, RADIUS) }, number),
    isLabelled &&
      svg(
        "text",
        { class: `share ${side}`, ...label },
        text,
        problem && share > 0 && svg("tspan", { x: label.x, dy: label.y < 0 ? -14 : 14 }, problem),
      ),
  );
}

/** What the node may not do, and why. */
function restrictions(node) {
  const caption = (text) => html("div", { class: "caption" }, text);
  return [
    node.no_replicas_reason && caption(`Cannot hold replicas: ${node.no_replicas_reason}`),
    node.no_slots_reason && caption(`Cannot own slots: ${node.no_slots_reason}`),
    node.unfit_reason && caption(`Unfit: ${node.unfit_reason.replaceAll("_", " ").replace("cpu", "CPU")}`),
  ].filter(Boolean);
}

function row(node, servingNode) {
  // Gossip takes a few seconds to declare a node down.
  const state = node.isDown && node.state === "alive" ? "unreachable" : node.state;
  const isWell = state === "alive" && node.unavailable_slots === 0 && !node.no_slots_reason && !node.unfit_reason;
  const tone = node.isDown ? "bad" : isWell ? "good" : "warn";
  const cell = (label, ...content) => html("td", { class: "number", "data-label": label }, ...content);
  const slots = `${format.plural(node.slots, "slot")} (target: ${format.count(node.target_slots)})`;
  return html(
    "tr",
    { "data-id": node.id },
    html(
      "th",
      { scope: "row" },
      html("span", { class: `swatch ${node.colour}` }, node.number),
      html("b", { title: `Node ${node.id}` }, node.address),
      " ",
      node.id === servingNode && html("span", { class: "caption" }, "this node"),
    ),
    html("td", { "data-label": "State" }, html("span", { class: `tag ${tone}` }, state), ...restrictions(node)),
    cell("Slots", html("span", { title: slots }, format.percent(node.share))),
    cell("Checks/s", format.rate(node.checks_per_second)),
    cell("Keys", format.count(node.keys)),
    cell("Memory", format.bytes(node.memory_bytes)),
    cell("Uptime", format.duration(node.uptime_ms)),
    cell("Version", node.version ?? "–"),
  );
}
