// The table of nodes, in the words of `kvstore status`. In a local cluster each row has buttons that
// kill, freeze and start its node. If nodes share machines, each machine has a row above its nodes.

import { $, bytes, colour, count, duration, element, milliseconds, plain, plural, show } from "./text.js";

const COLUMNS = [
  ["Node", ""], ["State", ""], ["Zone", ""], ["Slots led", "number"], ["Keys", "number"], ["Disk", "number"],
  ["Free", "number"], ["Ops/s", "number"], ["p99", "number"], ["Certificate", ""], ["Can stop", ""], ["Try a failure", ""],
];

// Returns the nodes in the order of their machines, each with the number of its colour: that of its
// machine. `machines` is left empty for a cluster on one machine, or with one node on each.
export function groupByMachine({ nodes, machines = [] }) {
  if (machines.length < 2 || machines.length === nodes.length) {
    return { machines: [], nodes: nodes.map((node, index) => ({ ...node, colour: index })) };
  }
  const byName = new Map(nodes.map((node) => [node.name, node]));
  return { machines, nodes: machines.flatMap((machine, index) => machine.nodes.map((name) => ({ ...byName.get(name), colour: index }))) };
}

export function showNodes(state) {
  const skipped = new Set([
    !state.nodes.some((node) => node.zone) && "Zone",
    !state.nodes.some((node) => node.figures?.certificate_days != null) && "Certificate",
    !state.processes && "Try a failure",
  ]);
  const columns = COLUMNS.filter(([name]) => !skipped.has(name));
  const head = element("tr", {}, columns.map(([name, kind]) => element("th", { class: kind, scope: "col" }, name)));
  const rows = state.nodes.flatMap((node) => {
    const cells = cellsOf(node, state);
    const chosen = state.chosen === node.name;
    const row = element("tr", { "data-key": node.name, "data-node": node.name, class: chosen ? "chosen" : "", "aria-selected": String(chosen) },
      columns.map(([name, kind]) => element("td", { class: kind }, cells[name])));
    const machine = state.machines.find((one) => one.nodes[0] === node.name);
    return machine ? [machineRow(machine, columns, state), row] : [row];
  });
  $("nodes").classList.toggle("grouped", state.machines.length > 0);
  show($("nodes"), element("thead", {}, head), element("tbody", {}, rows));
}

function machineRow(machine, columns, state) {
  const nodes = state.nodes.filter((node) => machine.nodes.includes(node.name));
  const alive = nodes.filter((node) => node.state === "alive").length;
  const sum = (figure) => nodes.reduce((total, node) => total + (figure(node) ?? 0), 0);
  const rate = (node) => node.figures && state.history[node.name]?.at(-1)?.slice(1, 3).reduce((reads, writes) => reads + writes);
  const isKnown = nodes.every((node) => node.state !== "not known");
  const cells = {
    Node: machine.name,
    State: alive === nodes.length || !isKnown ? plural(nodes.length, "node") : element("span", { class: alive ? "warning" : "problem" }, `${alive} of ${nodes.length} alive`),
    "Slots led": count(sum((node) => node.slots_led)),
    Disk: alive ? bytes(sum((node) => node.figures?.disk_bytes)) : "–",
    "Ops/s": alive ? count(sum(rate)) : "–",
    "Can stop": alive ? stopOf(machine) : "–",
  };
  return element("tr", { "data-key": `machine ${machine.name}`, class: "machine" }, columns.map(([name, kind]) => (name === "Node"
    ? element("th", { scope: "row" }, cells[name])
    : element("td", { class: kind }, cells[name] ?? ""))));
}

function cellsOf(node, state) {
  const figures = node.figures;
  const newest = state.history[node.name]?.at(-1);
  const swatch = element("span", { class: "swatch" });
  swatch.style.background = colour(node.colour);
  return {
    Node: [swatch, element("a", { href: `${location.protocol}//${node.http_address}/`, title: "Open this node's dashboard" }, node.name)],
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
  if (node.figures && !node.figures.ready) return element("span", { class: "warning", title: plain(node.figures.not_ready_reason) }, "not ready");
  return element("span", { class: "good" }, "alive");
}

function stopOf(node) {
  if (["dead", "not known"].includes(node.state) || node.stops_slots === null) return "–";
  if (!node.must_stay) return element("span", { class: "good" }, "yes");
  return element("span", { class: "warning", title: plain(node.must_stay) }, "no");
}

function certificateOf(figures) {
  const days = figures?.certificate_days;
  if (days == null) return "–";
  return element("span", { class: days < 30 ? "warning" : "" }, days < 0 ? "expired" : `${plural(Math.round(days), "day")} left`);
}
