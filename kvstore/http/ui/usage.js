// The reports of `kvstore top` and `kvstore du` as bars. Both cost the nodes work, so they run only on request.

import { askJson } from "./api.js";
import { $, bytes, element, keyText, plural, show, withCode } from "./text.js";

let sampling = null;
let measuring = null;

function fetchReport(name, { signal }) {
  const query = new URLSearchParams({ prefix: $("usage-prefix").value });
  return askJson(`v1/cluster/${name}?${query}`, { signal });
}

const note = (text, kind = "quiet") => element("p", { class: kind }, withCode(text));
const missingNotes = ({ missing }) => missing.map(({ node, reason }) => note(`${node} is missing from the report: ${reason}`, "warning"));
const nameOf = ({ name }) => keyText(name);

// Draws one list. A bar shows the share of its row in the total.
function bars(title, rows, label, { amount, describe }, total) {
  return rows.length > 0 && element("div", {}, element("h3", {}, title), element("ol", {}, rows.map((row) => element("li", {},
    element("code", { title: label(row) }, label(row)),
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

function showLoad(report) {
  const { total } = report;
  show($("load"), note(LOAD.amount(total) ? `Per second, estimated: ${LOAD.describe(total)}` : "No operations in the last second."), missingNotes(report),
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

async function sample() {
  sampling = new AbortController();
  $("sample").textContent = "Stop sampling";
  show($("load"), note("Sampling …"));
  try {
    while (!document.hidden) showLoad(await fetchReport("top", sampling));
  } catch (error) {
    if (error.name !== "AbortError") show($("load"), note(error.message, "problem"));
    else if (!$("load").querySelector("ol")) show($("load"));
  }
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
    show($("sizes"), error.name !== "AbortError" && note(error.message, "problem"));
  }
  measuring = null;
  $("measure").textContent = "Measure sizes";
}

$("sample").addEventListener("click", () => (sampling ? sampling.abort() : sample()));
$("measure").addEventListener("click", () => (measuring ? measuring.abort() : measure()));
