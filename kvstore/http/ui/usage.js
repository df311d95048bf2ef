// The reports of `kvstore top` and `kvstore du` as bars. Both cost the nodes work, so they run only on request.

import { askJson } from "./api.js";
import { $, bytes, element, inParts, keyText, plural, show, withCode } from "./text.js";

const RETRY_MS = 1000;
const LATE_MS = 4000; // a sample takes a second, and up to three if a node does not answer
const TIMEOUT_MS = 15000; // longer than the timeouts of the node

let sampling = null;
let measuring = null;

function fetchReport(name, { signal }) {
  const query = new URLSearchParams({ prefix: $("usage-prefix").value });
  return askJson(`v1/cluster/${name}?${query}`, { signal });
}

const note = (text, kind = "quiet") => element("p", { class: kind }, withCode(text));
const missingNotes = ({ missing }) => missing.map(({ node, reason }) => note(`${node} is missing from the report: ${reason}`, "warning"));
const timeNow = () => new Date().toLocaleTimeString([], { hour12: false });
const nameOf = ({ name }) => keyText(name);

// Draws one list. A bar shows the share of its row in the total.
function bars(title, rows, label, { amount, describe }, total) {
  return rows.length > 0 && element("div", {}, element("h3", {}, title), element("ol", {}, rows.map((row) => element("li", {},
    element("code", { title: label(row) }, inParts(label(row))),
    element("span", {}, describe(row)),
    element("progress", { max: amount(total), value: amount(row), "aria-hidden": "true" })))));
}

const LOAD = {
  amount: (row) => row.reads_per_s + row.writes_per_s,
  describe: (row) => [
    ...["read", "write", "conflict"].filter((kind) => row[`${kind}s_per_s`]).map((kind) => plural(Math.round(row[`${kind}s_per_s`]), kind)),
    bytes(row.bytes_per_s),
  ].join(", "),
};
const SIZE = { amount: (row) => row.bytes, describe: (row) => `${plural(row.keys, "key")}, ${bytes(row.bytes)}` };

// Shows the newest report, if any. Unless it is live, it is grey and has its time, after `problem`.
function showLoad(report, { isLive = false, problem = "" } = {}) {
  $("load").classList.toggle("old", !isLive);
  const notes = [problem && note(problem, "problem"), report && !isLive && note(`These figures are from ${report.time}.`)].filter(Boolean);
  if (!report) return show($("load"), notes);
  const { total } = report;
  show($("load"), notes, note(LOAD.amount(total) ? `Per second, estimated: ${LOAD.describe(total)}` : "No operations in the last second."), missingNotes(report),
    bars("Busiest keys", report.keys, nameOf, LOAD, total),
    bars("Busiest prefixes", report.prefixes, nameOf, LOAD, total),
    bars("Busiest clients", report.clients, ({ token, address }) => `${token} ${address}`.trim(), LOAD, total));
}

function showSizes(report) {
  const { total, other } = report;
  const groups = other.keys ? [...report.groups, { ...other, name: "(other)" }] : report.groups;
  show($("sizes"), note(`One copy, uncompressed: ${SIZE.describe(total)}`), missingNotes(report),
    !report.groups_are_exact && note('There are too many groups to count each: "other" may include keys of the listed groups.', "warning"),
    bars("Largest prefixes", groups, nameOf, SIZE, total),
    bars("Largest keys", report.largest_keys, nameOf, { ...SIZE, describe: (row) => bytes(row.bytes) }, total),
    bars("Largest slots", report.largest_slots, ({ slot }) => `slot ${slot}`, SIZE, total));
}

// Samples until the user stops it, the page is hidden, or the node refuses. Other failures pass.
async function sample() {
  sampling = new AbortController();
  $("sample").textContent = "Stop sampling";
  show($("load"), note("Sampling …"));
  let report = null;
  let refusal = "";
  while (!sampling.signal.aborted && !document.hidden && !refusal) {
    const late = setTimeout(() => showLoad(report, { problem: "The node does not answer." }), LATE_MS);
    const signal = AbortSignal.any([sampling.signal, AbortSignal.timeout(TIMEOUT_MS)]);
    const { fresh, error } = await fetchReport("top", { signal }).then((fresh) => ({ fresh }), (error) => ({ error }));
    clearTimeout(late);
    if (fresh) {
      report = { ...fresh, time: timeNow() };
      showLoad(report, { isLive: true });
    } else if ([400, 401, 403].includes(error.status)) {
      report = null;
      refusal = error.message;
    } else if (!signal.aborted) {
      showLoad(report, { problem: error.message });
      await new Promise((wake) => setTimeout(wake, RETRY_MS));
    }
  }
  showLoad(report, { problem: refusal });
  sampling = null;
  $("sample").textContent = "Show load";
}

async function measure() {
  measuring = new AbortController();
  $("measure").textContent = "Stop measuring";
  show($("sizes"), element("progress", { "aria-label": "Measuring" }));
  try {
    showSizes(await fetchReport("du", measuring));
  } catch (error) {
    show($("sizes"), error.name !== "AbortError" && note(`The measurement failed at ${timeNow()}. ${error.message}`, "problem"));
  }
  measuring = null;
  $("measure").textContent = "Measure sizes";
}

$("sample").addEventListener("click", () => (sampling ? sampling.abort() : sample()));
$("measure").addEventListener("click", () => (measuring ? measuring.abort() : measure()));
