// What has happened to the cluster, and the slots that are moving now.

import { $, bytes, clock, duration, element, plural, show } from "./text.js";

let most = 0; // the number of copies to make when these moves began

export function showEvents(state) {
  showMoves(state.moves);
  const items = state.events.map((event) => element("li", { "data-key": `${event.at_ms} ${event.node || event.text}` },
    element("time", { datetime: new Date(event.at_ms).toISOString() }, clock(event.at_ms)),
    element("span", { class: event.level }, textOf(event, state))));
  show($("events"), items.length ? items : element("li", { class: "quiet" }, "No node has failed, joined or left in this time."));
}

// A failure has no end if the nodes that recorded it have failed too, so it may name nodes that are alive.
function textOf(event, { nodes }) {
  if (event.until_ms) return `${event.text} for ${duration((event.until_ms - event.at_ms) / 1000)}`;
  const back = nodes.filter((node) => event.state && node.state === "alive" && event.node.split(" ").includes(node.name));
  return back.length ? `${event.text} (back since then: ${back.map((node) => node.name).join(", ")})` : event.text;
}

function showMoves(moves) {
  if (!moves.slots) {
    most = 0;
    show($("moves"));
    return;
  }
  most = Math.max(most, moves.copies);
  const left = !moves.seconds_left ? "" : `, about ${duration(moves.seconds_left)} left`;
  const text = moves.paused ? "moves are paused" : `${bytes(moves.sent_bytes_per_s)}/s${left}`;
  show($("moves"),
    element("p", {}, `${plural(moves.slots, "slot")} moving: ${text}`),
    element("progress", { max: most || 1, value: most - moves.copies, "aria-label": "Copies made" }));
}
