// Keeps one stream open while the page can be seen, and passes each update to all parts of the page.

import { follow, token } from "./api.js";
import { startBrowser } from "./data.js";
import { showCharts } from "./charts.js";
import { showEvents } from "./events.js";
import { showLocal } from "./local.js";
import { groupByMachine, showNodes } from "./nodes.js";
import { showRing } from "./ring.js";
import { showServices } from "./services.js";
import { $, duration, element, show } from "./text.js";
import "./usage.js";

const RETRY_MS = 1000;

// The newest report of the cluster, the last hour of each node, and what the user has chosen.
const state = { nodes: [], machines: [], advice: [], history: {}, events: [], chosen: null, located: null };
let stream = null;
let silentSince = 0;
let loading = null;

function take(update) {
  silentSince = 0;
  $("board").classList.remove("old");
  for (const [name, samples] of Object.entries(update.history)) {
    const known = update.complete ? [] : (state.history[name] ?? []);
    const last = known.at(-1)?.[0] ?? 0; // the stream repeats the last seconds
    update.history[name] = [...known, ...samples.filter(([at]) => at > last)].slice(-720);
  }
  Object.assign(state, update, groupByMachine(update));
  const drawn = draw();
  // The page would jump if it was seen while it fills. But during an outage the keys may take long.
  loading ??= Promise.allSettled([drawn, startBrowser(state, draw)]).then(reveal);
  if (state.level === "problem") reveal();
}

const reveal = () => $("board").classList.remove("loading");

function draw() {
  $("board").hidden = false;
  $("sign-in").hidden = true;
  $("cluster").textContent = `${state.cluster} · seen by ${state.node}`;
  document.title = `${state.level === "good" ? "" : "⚠ "}${state.cluster}`;
  const [worst, ...others] = state.diagnosis;
  say(state.level, state.headline, worst ? explain({ ...worst, cause: "" }) : []);
  show($("problems"), others.map((problem) => element("li", { class: problem.level }, explain(problem))));
  show($("recommendations"), state.advice.map((advice) => element("li", {}, withCommands(`Advice: ${inFull(advice)}`))));
  showRing(state);
  showCharts(state);
  showEvents(state);
  return Promise.all([showServices(state), showLocal(state).then(() => showNodes(state))]);
}

const sentence = (effect, remedy) => [effect, remedy].filter(Boolean).join(": ");
const inFull = ({ cause, effect, remedy }) => [cause, sentence(effect, remedy)].filter(Boolean).join(". ");

// Shows a problem, with its remedy as a list if it has steps.
function explain(problem) {
  if (!problem.steps?.length) return withCommands(inFull(problem));
  const steps = problem.steps.map((step) => element("li", {}, withCommands(step)));
  return [...withCommands(`${inFull({ ...problem, remedy: "" })}.`), element("ul", { class: "steps" }, steps)];
}

// Shows what stands in backticks as code. A `kvstore` command gets a button that copies it.
const withCommands = (text) => text.split(/`([^`]+)`/).map((part, at) => (at % 2 ? command(part) : part)).filter(Boolean);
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
$("chart-node").addEventListener("change", (event) => {
  state.chosen = event.target.value || null;
  draw();
});

// Screen readers hear a change of state, and not that the estimate of the keys has changed.
let spoken = "";

function say(level, text, advice = []) {
  if ($("verdict").textContent !== text) $("verdict").textContent = text;
  const state = level + text.replace(/[\d.,~]+/g, "");
  if (spoken !== state) $("spoken").textContent = text;
  spoken = state;
  $("state").className = level;
  show($("advice"), advice);
}

function saySilence() {
  silentSince ||= Date.now();
  const others = state.nodes.filter((node) => node.name !== state.node && node.state !== "dead");
  const links = others.slice(0, 5).flatMap((node) => [element("a", { href: `${location.protocol}//${node.http_address}/` }, node.name), " "]);
  say("problem", `${state.node ?? "This node"} has not answered for ${duration((Date.now() - silentSince) / 1000)}`,
    links.length ? ["Other nodes may still be up. Try: ", ...links] : []);
  show($("problems"));
  show($("recommendations"));
  $("board").classList.add("old");
  for (const node of others) node.state = "not known";
  for (const node of state.nodes.filter((one) => one.name === state.node)) node.state = "silent";
  for (const machine of state.machines) machine.stops_slots = null;
  showLocal(state).then(() => showNodes(state));
}

async function run() {
  while (!document.hidden) {
    stream = new AbortController();
    try {
      await follow("v1/cluster/live", stream.signal, take);
    } catch (error) {
      if (error.status === 401 || error.status === 403) {
        askForToken(token.get() ? error.message : "");
        break;
      }
    }
    if (document.hidden) break;
    saySilence();
    await new Promise((wake) => setTimeout(wake, RETRY_MS));
  }
  stream = null;
}

function askForToken(why) {
  token.forget();
  say("", "Sign in to see this cluster");
  $("board").hidden = true;
  $("sign-in").hidden = false;
  $("sign-in-error").textContent = why;
  $("token").focus();
}

$("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  token.set($("token").value.trim());
  $("token").value = "";
  if (!stream) run();
});

document.addEventListener("visibilitychange", () => {
  if (document.hidden) stream?.abort();
  else if (!stream) run();
});

run();
