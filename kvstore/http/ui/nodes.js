// The table of nodes, in the words of `kvstore status`. In a local cluster each row has buttons that
// kill, freeze and start its node.

import { $, bytes, colour, count, duration, element, milliseconds, show } from "./text.js";

const COLUMNS = [
  ["Node", ""], ["State", ""], ["Zone", ""], ["Slots led", "number"], ["Keys", "number"], ["Disk", "number"],
  ["Free", "number"], ["Ops/s", "number"], ["p99", "number"], ["Certificate", ""], ["Can stop", ""], ["Try a failure", ""],
];

export function showNodes(state) {
  const skipped = new Set([
    !state.nodes.some((node) => node.zone) && "Zone",
    !state.nodes.some((node) => node.figures?.certificate_days != null) && "Certificate",
    !state.processes && "Try a failure",
  ]);
  const columns = COLUMNS.filter(([name]) => !skipped.has(name));
  const head = element("tr", {}, columns.map(([name, kind]) => element("th", { class: kind, scope: "col" }, name)));
  const rows = state.nodes.map((node, index) => {
    const cells = cellsOf(node, index, state);
    const chosen = state.chosen === node.name;
    return element("tr", { "data-key": node.name, "data-node": node.name, class: chosen ? "chosen" : "", "aria-selected": String(chosen) },
      columns.map(([name, kind]) => element("td", { class: kind }, cells[name])));
  });
  show($("nodes"), element("thead", {}, head), element("tbody", {}, rows));
}

function cellsOf(node, index, state) {
  const figures = node.figures;
  const newest = state.history[node.name]?.at(-1);
  const swatch = element("span", { class: "swatch" });
  swatch.style.background = colour(index);
  return {
    Node: [swatch, element("a", { href: `${location.protocol}//${node.http_address}/`, title: "Open the page of this node" }, node.name)],
    State: stateOf(node),
    Zone: node.zone || "–",
    "Slots led": count(node.slots_led),
    Keys: figures ? `${figures.keys_exact ? "" : "~"}${count(figures.keys_estimate)}` : "–",
    Disk: figures ? bytes(figures.disk_bytes) : "–",
    Free: figures?.disk_free_bytes ? bytes(figures.disk_free_bytes) : "–",
    "Ops/s": figures && newest ? count(newest[1] + newest[2]) : "–",
    p99: figures && newest?.[5] ? milliseconds(newest[5]) : "–",
    Certificate: certificateOf(figures),
    "Can stop": stopOf(node),
    "Try a failure": (state.processes?.[node.name] ?? []).map((action) => element("button", {
      type: "button", "data-key": action, class: action === "kill" ? "danger" : "", "data-action": action, "data-of": node.name, "aria-label": `${action} ${node.name}`,
    }, action)),
  };
}

function stateOf(node) {
  if (node.state === "not known") return element("span", { class: "quiet" }, node.state);
  const since = duration(node.since_ms / 1000);
  if (node.state === "dead") return element("span", { class: "problem" }, `${node.away ? "away" : "dead"} for ${since}`);
  if (node.state !== "alive") return element("span", { class: "warning" }, node.state);
  if (node.leaving) return element("span", { class: "warning" }, "leaving");
  if (node.figures && !node.figures.ready) return element("span", { class: "warning", title: node.figures.not_ready_reason }, "not ready");
  return element("span", { class: "good" }, "alive");
}

function stopOf(node) {
  if (["dead", "not known"].includes(node.state) || node.stops_slots === null) return "–";
  if (!node.must_stay) return element("span", { class: "good" }, "yes");
  return element("span", { class: "warning", title: node.must_stay }, "no");
}

function certificateOf(figures) {
  const days = figures?.certificate_days;
  if (days == null) return "–";
  return element("span", { class: days < 30 ? "warning" : "" }, days < 0 ? "expired" : `${count(days)} days left`);
}
