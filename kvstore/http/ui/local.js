// The processes of a local cluster (`kvstore up`): what can be done to each, and what a small steady
// load notices of it.

import { $, count, element, milliseconds, show, withCode } from "./text.js";

const ACTIONS = { running: ["kill", "freeze"], frozen: ["thaw", "kill"] };

const unanswered = new Set(); // the actions that `kvstore up` is carrying out
let busy = false;
let cluster = null;

export async function showLocal(state) {
  cluster = state;
  if (!state.control || busy) return;
  busy = true;
  try {
    const { nodes, load } = await (await fetch(state.control)).json();
    state.processes = Object.fromEntries(nodes.map((node) => [node.name, ACTIONS[node.state] ?? ["start"]]));
    show($("local-load"),
      load && element("p", {}, `Steady load: ${count(load.rate)} writes/s, longest pause ${milliseconds(load.pause_ms)}, `,
        element("strong", { class: load.lost ? "problem" : "good" }, `acknowledged writes lost: ${load.lost}`)),
      element("button", { type: "button", "data-action": "add", "data-of": "" }, "add a node"));
    $("local").hidden = false;
  } catch {
    state.processes = null; // `kvstore up` has ended
    $("local").hidden = true;
    show($("local-note"));
  } finally {
    busy = false;
  }
}

$("nodes-section").addEventListener("click", async (event) => {
  const button = event.target.closest("button[data-action]");
  if (!button) return;
  const { action, of } = button.dataset;
  const body = JSON.stringify({ action, node: of });
  if (unanswered.has(body)) return;
  unanswered.add(body);
  $("local-note").textContent = `${action} ${of} …`;
  $("local-note").focus({ preventScroll: true }); // the button may become another one, such as "kill"
  const { note } = await fetch(cluster.control, { method: "POST", body })
    .then((answer) => answer.json())
    .catch(() => ({ note: "`kvstore up` does not answer." }));
  unanswered.delete(body);
  show($("local-note"), withCode(note));
});
