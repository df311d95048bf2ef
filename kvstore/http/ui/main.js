// Keeps one stream open while the page can be seen, and passes each update to all parts of the page.
//
// A report is only true for a moment. When the next one does not come, everything that it says about
// the present is removed from `state` itself, so that nothing can draw it again.

import { follow } from "./api.js";
import { refreshBrowser, startBrowser } from "./data.js";
import { showCharts } from "./charts.js";
import { showEvents } from "./events.js";
import { showLocal } from "./local.js";
import { groupByMachine, showNodes } from "./nodes.js";
import { showRing } from "./ring.js";
import { showServices } from "./services.js";
import { askForToken, showCaller } from "./session.js";
import { $, duration, element, plain, show, withCode } from "./text.js";
import "./usage.js";

const RETRY_MS = 1000;
const SILENCE_MS = 5000; // a node reports at least every two seconds

// The newest report of the cluster, the last hour of each node, and what the user has chosen.
const state = { nodes: [], machines: [], advice: [], history: {}, events: [], chosen: null, located: null };
let stream = null;
let heardAt = 0; // when the last report came, or the wait for the first one began
let others = []; // the other nodes that were up then
let loading = null;

function take(update) {
  heardAt = Date.now();
  others = update.nodes.filter((node) => node.name !== update.node && node.state !== "dead");
  $("board").hidden = false;
  showCaller(update.caller);
  for (const [name, samples] of Object.entries(update.history)) {
    const known = update.complete ? [] : (state.history[name] ?? []);
    const last = known.at(-1)?.[0] ?? 0; // the stream repeats the last seconds
    update.history[name] = [...known, ...samples.filter(([at]) => at > last)].slice(-720);
  }
  Object.assign(state, update, groupByMachine(update), { isOld: false });
  if (!state.nodes.some((node) => node.name === state.chosen)) state.chosen = null; // it has left
  refreshBrowser();
  const drawn = Promise.all([draw(), showServices()]);
  // The page would jump if it was seen while it fills. But during an outage the keys may take long.
  loading ??= Promise.allSettled([drawn, startBrowser(locate)]).then(reveal);
  if (state.level === "problem") reveal();
}

const reveal = () => $("board").classList.remove("loading");

function draw() {
  const [worst, ...lesser] = state.diagnosis;
  const advice = worst ? explain({ ...worst, cause: "" }) : [];
  say(state.level, plain(state.headline), state.isOld && state.level ? linksToOthers() : advice);
  show($("problems"), lesser.map((problem) => element("li", { class: problem.level }, explain(problem))));
  show($("recommendations"), state.advice.map((advice) => element("li", {}, withCommands(`Advice: ${inFull(advice)}`))));
  if (!state.cluster) return null; // there was no report yet
  $("cluster").textContent = `${state.cluster} · seen by ${state.node}`;
  $("board").classList.toggle("old", state.isOld);
  showRing(state);
  showCharts(state);
  showEvents(state);
  showNodes(state);
  return showLocal(state).then(() => showNodes(state));
}

function locate(place) {
  state.located = place;
  showRing(state);
}

const sentence = (effect, remedy) => [effect, remedy].filter(Boolean).join(": ");
const inFull = ({ cause, effect, remedy }) => [cause, sentence(effect, remedy)].filter(Boolean).join(". ");

// Shows a problem, with its remedy as a list if it has steps.
function explain(problem) {
  if (!problem.steps?.length) return withCommands(inFull(problem));
  const steps = problem.steps.map((step) => element("li", {}, withCommands(step)));
  return [...withCommands(`${inFull({ ...problem, remedy: "" })}.`), element("ul", { class: "steps" }, steps)];
}

// A `kvstore` command gets a button that copies it.
const withCommands = (text) => withCode(text, command);
const command = (text) => element("span", { class: "command" }, element("code", {}, text),
  text.startsWith("kvstore ") && element("button", { type: "button", class: "quiet", "aria-label": `Copy ${text}` }, "Copy"));

$("state").addEventListener("click", ({ target }) => {
  if (!target.matches(".command button")) return;
  getSelection().selectAllChildren(target.previousSibling);
  // Pages without TLS have no `navigator.clipboard`.
  $("spoken").textContent = document.execCommand("copy") ? "Copied." : "The command is selected.";
});

// Chooses a node in all parts of the page, or none if it is chosen already.
function choose(name) {
  state.chosen = state.chosen === name ? null : name;
  draw();
}

for (const part of ["ring", "nodes"]) {
  const chosen = (event) => event.target.closest("a, button") ? null : event.target.closest("[data-node]");
  $(part).addEventListener("click", (event) => chosen(event) && choose(chosen(event).dataset.node));
  $(part).addEventListener("keydown", (event) => {
    if ((event.key !== "Enter" && event.key !== " ") || !chosen(event)) return;
    event.preventDefault();
    choose(chosen(event).dataset.node);
  });
}
// A button may become its opposite when it is pressed, so a double click or a held key presses it once.
for (const part of ["nodes-section", "usage"]) {
  $(part).addEventListener("click", (event) => event.detail > 1 && event.target.closest("button") && event.stopPropagation(), { capture: true });
  $(part).addEventListener("keydown", (event) => event.repeat && event.key === "Enter" && event.preventDefault());
}
$("chart-node").addEventListener("change", (event) => {
  state.chosen = event.target.value || null;
  draw();
});

// Screen readers hear a change of state, and not that the estimate of the keys has changed.
let spoken = "";

function say(level, text, advice = []) {
  if ($("verdict").textContent !== text) $("verdict").textContent = text;
  const gist = level + text.replace(/[\d.,~]+/g, "");
  if (spoken !== gist) $("spoken").textContent = text;
  spoken = gist;
  const name = state.cluster ?? "ringkv";
  document.title = { good: name, "": document.hidden ? `${name} (paused)` : name }[level] ?? `⚠ ${name}`;
  $("state").className = level;
  show($("advice"), advice);
}

// Shows `headline` in place of all that the last report said about the present.
function forgetReport(level, headline) {
  const unknown = (node) => ({ ...node, state: level && node.name === state.node ? "silent" : "not known", figures: null, stops_slots: null });
  Object.assign(state, {
    level, headline, isOld: true, diagnosis: [], advice: [], moves: {},
    nodes: state.nodes.map(unknown),
    machines: state.machines.map((machine) => ({ ...machine, stops_slots: null })),
  });
  draw();
}

function saySilence() {
  forgetReport("problem", `${state.node ?? "This node"} has not answered for ${duration((Date.now() - heardAt) / 1000)}`);
  if (state.cluster) reveal();
}

function linksToOthers() {
  const links = others.slice(0, 5).flatMap((node) => [element("a", { href: `${location.protocol}//${node.http_address}/` }, node.name), " "]);
  return links.length ? ["Other nodes may still be up. Try: ", ...links] : [];
}

// A frozen node, or one behind a broken network, neither sends nor closes the stream.
setInterval(() => stream && !document.hidden && Date.now() - heardAt > SILENCE_MS && saySilence(), 1000);

async function run() {
  heardAt = Date.now();
  while (!document.hidden) {
    stream = new AbortController();
    try {
      await follow("v1/cluster/live", stream, take);
    } catch (error) {
      if (error.status === 401 || error.status === 403) {
        forgetReport("", "Sign in to see this cluster");
        askForToken(error);
        break;
      }
    }
    if (document.hidden) break;
    saySilence();
    await new Promise((wake) => setTimeout(wake, RETRY_MS));
  }
  stream = null;
}

document.addEventListener("visibilitychange", () => {
  if (!$("sign-in").hidden) return;
  heardAt = Date.now();
  forgetReport("", "Connecting …");
  if (document.hidden) stream?.abort();
  else if (!stream) run();
});

run();
