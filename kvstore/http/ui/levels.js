// Reads one level of keys, and shows the path that leads to it.

import { entriesOf, pageOf } from "./api.js";
import { $, element, inKeyOrder, keyName } from "./text.js";

// Returns a page like `entriesOf`, in which a group is an entry with `isGroup`. A level has only
// names, so type, size and preview come from one more request for each run of adjacent keys.
export async function levelOf(query) {
  const page = await pageOf(query);
  const entries = [...page.keys.map((key) => ({ key })), ...page.groups.map((key) => ({ key, isGroup: true }))];
  entries.sort(inKeyOrder);
  if (page.slots_skipped) return { ...page, entries }; // each further request would wait for those slots
  const runs = [[]];
  for (const entry of entries) {
    if (entry.isGroup || typeof entry.key !== "string") runs.push([]);
    else runs.at(-1).push(entry);
  }
  await Promise.allSettled(runs.filter((run) => run.length).map((run) => addDetails(query.prefix, run)));
  return { ...page, entries };
}

// A key stays without details if the request fails, or if its page ends early.
async function addDetails(prefix, run) {
  const { entries } = await entriesOf({ prefix, start: run[0].key, limit: run.length });
  for (const entry of run) Object.assign(entry, entries.find(({ key }) => key === entry.key));
}

// Shows a button for each part of the prefix, and marks the separator; null stands for a search.
export function showPath(prefix, separator) {
  const step = (text, to) => element("button", { type: "button", class: "quiet", "data-group": to, ariaCurrent: to === prefix ? "location" : null }, text);
  const parts = [...prefix.matchAll(/[^:/]*[:/]/g)];
  $("path").replaceChildren(step("All keys", ""), ...parts.map(({ 0: part, index }) => step(keyName(part), prefix.slice(0, index) + part)));
  for (const button of $("separators").querySelectorAll("button")) button.ariaPressed = String(button.value === separator);
}
