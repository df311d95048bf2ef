// The ring: each node has an arc as long as the share of slots that it leads. Inside lies a second
// arc with what is not as it should be: slots that move, lack copies, or cannot be used.

import { $, colour, count, keyName, plural, show } from "./text.js";

const SVG = "http://www.w3.org/2000/svg";
const CENTRE = 160;
const OUTER = [118, 152];
const INNER = [106, 114];

let pointed = null; // the name of the node that the pointer or the focus is on
let cluster = null;

export function showRing(state) {
  cluster = state;
  const parts = partsOf(state);
  const total = parts.reduce((sum, part) => sum + part.led, 0) || 1;
  const middles = new Map();
  const shapes = [];
  let angle = 0;
  for (const part of parts) {
    const end = angle + part.led / total;
    middles.set(part.name, (angle + end) / 2);
    const path = draw("path", {
      d: arc(angle, end, OUTER), tabindex: 0, role: "button", "data-node": part.name, "data-key": part.name,
      "aria-label": describe(part), "aria-pressed": String(state.chosen === part.name),
      class: state.chosen && state.chosen !== part.name ? "faded" : "",
    });
    path.style.fill = colour(part.index);
    shapes.push(path);
    let from = angle;
    for (const kind of ["stopped", "short", "moving"]) {
      if (!part[kind]) continue;
      const to = Math.min(from + Math.max(part[kind] / total, 0.004), end);
      shapes.push(draw("path", { d: arc(from, to, INNER), class: kind, "data-key": `${part.name} ${kind}`, "aria-hidden": "true" }));
      from = to;
    }
    angle = end;
  }
  const lines = (state.located?.members ?? []).filter((name) => middles.has(name)).map((name) => line(middles.get(name)));
  const picture = draw("svg", { viewBox: "0 0 320 320", role: "group", "aria-label": "Slots by the node that leads them" });
  picture.append(...shapes, ...lines, text(CENTRE + 4, 34, (state.keys_exact ? "" : "~") + count(state.keys)), text(CENTRE + 28, 15, state.keys === 1 ? "key" : "keys"));
  show($("ring"), picture);
  showNote();
}

function partsOf(state) {
  const parts = state.nodes.map((node) => ({
    name: node.name, index: node.colour, led: node.slots_led, stopped: 0,
    short: node.figures?.slots_short ?? 0, moving: node.figures?.slots_moving ?? 0,
  }));
  const { stopped, changing } = state.slots;
  parts.push({ name: "nobody", index: -1, led: stopped + changing, stopped, short: 0, moving: 0 });
  return parts.filter((part) => part.led);
}

function describe(part) {
  const all = cluster.slot_count;
  const problems = [
    part.stopped && `${plural(part.stopped, "slot")} cannot be used`,
    part.short && `${plural(part.short, "slot")} with too few copies`,
    part.moving && `${plural(part.moving, "slot")} moving`,
  ].filter(Boolean);
  const share = `${count(part.led)} of ${plural(all, "slot")} (${Math.round((100 * part.led) / all)}\u00a0%)`;
  const what = part.index < 0 ? `No node leads ${share}` : `${part.name} leads ${share}`;
  return problems.length ? `${what}; ${problems.join(", ")}` : what;
}

function showNote() {
  const part = partsOf(cluster).find((one) => one.name === (pointed ?? cluster.chosen));
  const { located, slot_count: slots, replicas } = cluster;
  let note = `${plural(slots, "slot")}, ${plural(replicas, "copy", "copies")}${slots === 1 ? "" : " each"}. Choose a node to see its slots.`;
  if (located) note = [...keyName(located.key), ` is in slot ${located.slot}${located.isPlan ? ", assigned to" : ":"} ${located.members.join(", ")}`];
  if (part) note = describe(part);
  show($("ring-note"), note);
}

for (const [event, isOn] of [["pointerover", true], ["focusin", true], ["pointerout", false], ["focusout", false]]) {
  $("ring").addEventListener(event, ({ target }) => {
    pointed = isOn ? (target.closest("[data-node]")?.dataset.node ?? null) : null;
    showNote();
  });
}

function draw(name, attributes) {
  const made = document.createElementNS(SVG, name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  return made;
}

function text(y, size, content) {
  const made = draw("text", { x: CENTRE, y, "font-size": size });
  made.textContent = content;
  return made;
}

function at(fraction, radius) {
  const angle = 2 * Math.PI * (fraction - 0.25);
  return `${(CENTRE + radius * Math.cos(angle)).toFixed(2)} ${(CENTRE + radius * Math.sin(angle)).toFixed(2)}`;
}

function arc(from, to, [inner, outer]) {
  const end = Math.min(to, from + 0.99999); // a whole circle has no two ends
  const large = end - from > 0.5 ? 1 : 0;
  return `M${at(from, outer)}A${outer} ${outer} 0 ${large} 1 ${at(end, outer)}` +
    `L${at(end, inner)}A${inner} ${inner} 0 ${large} 0 ${at(from, inner)}Z`;
}

const line = (fraction) => draw("path", { d: `M${at(fraction, 50)}L${at(fraction, OUTER[1])}`, class: "key", "aria-hidden": "true" });
