// The replicas and gateways of language models. They are not part of the cluster, but announce
// themselves in it, with keys that expire when they die.

import { askJson } from "./api.js";
import { $, element, show } from "./text.js";

const PREFIX = "model-service:{all}:";
const INTERVAL_MS = 5000;
const TIMEOUT_MS = 15000; // longer than the timeout of the node
const COLUMNS = ["Name", "Model", "Serves", "Address"];

let next = 0;

export async function showServices() {
  if (Date.now() < next) return;
  next = Infinity; // one look at a time, so that an older answer cannot replace a newer one
  const query = new URLSearchParams({ prefix: PREFIX, values: "true", limit: 500 });
  const page = await askJson(`v1/kv?${query}`, { signal: AbortSignal.timeout(TIMEOUT_MS) })
    .catch((error) => ([401, 403].includes(error.status) ? { entries: [] } : null));
  next = Date.now() + INTERVAL_MS;
  $("services-section").classList.toggle("old", !page);
  if (!page) return;
  const rows = page.entries.filter((entry) => entry.value).map(rowOf).filter(Boolean);
  $("services-section").hidden = !rows.length;
  const head = element("tr", {}, COLUMNS.map((name) => element("th", { scope: "col" }, name)));
  show($("services"), element("thead", {}, head), element("tbody", {}, rows));
}

function rowOf({ key, value }) {
  const [kind, ...names] = key.slice(PREFIX.length).split(":");
  const cells = {
    gateway: () => [names.join(":"), "", "all models", linkTo(value.url)],
    replica: () => [names.slice(1).join(":"), value.model, stateOf(value), value.url],
  }[kind];
  return cells && element("tr", { "data-key": key }, cells().map((cell) => element("td", {}, cell)));
}

// Whoever may write the record chooses its URL, so only web addresses become links.
const linkTo = (url) => (/^https?:\/\//.test(url) ? element("a", { href: url }, url) : url);

// A revision of -1 stands for an engine that somebody else starts.
const nameOf = (revision) => (revision < 0 ? "an external engine" : `revision ${revision}`);

function stateOf({ revision, alias, wanted, reason }) {
  const idle = wanted === 0 || /^(failed|refused):/.test(reason) ? "nothing" : "starting";
  const serves = `${revision ? nameOf(revision) : idle}${alias ? ` (${alias})` : ""}`;
  const wants = wanted && wanted !== revision ? `wants ${nameOf(wanted)}` : "";
  const kind = revision && !wants ? "good" : "warning";
  return element("span", { class: kind }, [serves, wants, reason].filter(Boolean).join("; "));
}
