// Lists one level of keys, or in a search all keys with a prefix. Each key has its type, size, expiry
// and first characters. The value opens beside the list, or on a telephone right below its key.

import { entriesOf, entryOf } from "./api.js";
import { levelOf, showPath } from "./levels.js";
import { $, bytes, element, expiry, keyText, sortKey } from "./text.js";
import { closeValue, createValue, mayLeave, openValue } from "./value.js";

const TYPING_MS = 250;
const narrow = matchMedia("(max-width: 60rem)");

let prefix = ""; // the search field cannot hold it, because it drops line breaks
let separator = ":";
let isSearch = false;
let cursor = null;
let asked = 0;
let openKey = null;

// Returns when the first keys are shown, and the value that the address names.
export async function startBrowser(state, draw) {
  const locate = (place) => {
    state.located = place;
    draw();
  };
  let typing = 0;
  $("prefix").addEventListener("input", () => {
    prefix = $("prefix").value;
    isSearch = prefix !== "";
    beginSearch();
    clearTimeout(typing);
    typing = setTimeout(() => list(false), TYPING_MS);
  });
  $("search").addEventListener("submit", (event) => {
    event.preventDefault();
    clearTimeout(typing);
    isSearch = true;
    list(false);
  });
  const enter = (level) => {
    clearTimeout(typing);
    $("prefix").value = prefix = level;
    isSearch = false;
    list(false);
  };
  $("separators").addEventListener("click", ({ target }) => {
    if (!target.matches("button")) return;
    separator = target.value;
    enter(prefix);
  });
  $("list").addEventListener("click", ({ target }) => {
    const level = target.closest("#path button, li.group")?.prefixOfLevel;
    if (level === undefined) return;
    enter(level);
    $("path").lastChild.focus(); // the button that was pressed is gone
  });
  $("more").addEventListener("click", () => list(true));
  $("new").addEventListener("click", () => {
    if (!mayLeave()) return;
    remember(null);
    place(null);
    createValue($("prefix").value, { locate, changed });
  });
  $("keys").addEventListener("click", ({ target }) => {
    const row = target.closest("li[data-name]");
    if (row && !target.closest("#value") && mayLeave()) open(row);
  });
  const open = (row) => {
    remember(row.dataset.name);
    place(row);
    return openValue(row.about, { locate, changed });
  };
  $("browser").addEventListener("keydown", ({ key }) => {
    if (key !== "Escape" || !mayLeave()) return;
    (openRow()?.querySelector("button") ?? $("prefix")).focus();
    remember(null);
    closeValue();
    locate(null);
  });
  narrow.addEventListener("change", () => place(openRow()));
  const followAddress = async () => {
    const wanted = new URLSearchParams(location.hash.slice(1));
    $("prefix").value = prefix = wanted.get("prefix") ?? "";
    separator = wanted.get("separator") || ":";
    isSearch = prefix !== "" && !wanted.get("separator");
    await list(false);
    const key = wanted.get("key");
    const about = key && (rowOf(key)?.about ?? await entryOf(key).catch(() => null)); // it may be on a later page
    if (!about) return;
    changed(key, about);
    await open(rowOf(key));
  };
  addEventListener("hashchange", () => location.hash.includes("=") && mayLeave() && followAddress());
  await followAddress();
}

const rowOf = (key) => [...$("keys").children].find((row) => row.dataset.name === key);
const openRow = () => rowOf(openKey);

// Adds a key at its place. A key that was created or linked to may belong to a later page.
function insert(about) {
  if (!about.isGroup && rowOf(about.key)) return;
  const earlier = [...$("keys").children].findLast((row) => row.about && sortKey(row.about) < sortKey(about));
  if (earlier) earlier.after(item(about));
  else $("keys").prepend(item(about));
}

// Marks the open key in the list, and keeps it in the address, which can be sent to somebody.
function remember(key) {
  openRow()?.removeAttribute("aria-current");
  openKey = key;
  openRow()?.setAttribute("aria-current", "true");
  const needsSeparator = !isSearch && (prefix || separator !== ":");
  const shown = { ...(prefix && { prefix }), ...(needsSeparator && { separator }), ...(key !== null && { key }) };
  history.replaceState(null, "", Object.keys(shown).length ? `#${new URLSearchParams(shown)}` : location.pathname);
}

// Puts the value beside the list, or below its key where there is no room beside it. It is only moved
// if it is elsewhere, because a text field that is moved loses the focus.
function place(row) {
  const value = $("value");
  if (narrow.matches && row) row.append(value);
  else if (narrow.matches && value.nextElementSibling !== $("list")) $("list").before(value);
  else if (!narrow.matches && value.parentNode !== $("browser")) $("browser").append(value);
}

// Shows a key as it is after a change; null stands for a deleted one.
function changed(key, about) {
  const row = rowOf(key);
  if (about && row) {
    const renewed = item(about);
    if (row.contains($("value"))) renewed.append($("value"));
    row.replaceWith(renewed);
  }
  else if (about) insert(about);
  else {
    if (row?.contains($("value"))) place(null);
    if (row) row.remove();
    if (key === openKey) remember(null);
    if (!$("keys").querySelector("li")) list(false);
  }
  $("keys").querySelector("li.empty")?.remove();
}

// Returns the number of a new search. Answers to earlier searches are ignored from now on.
function beginSearch() {
  $("keys").ariaBusy = "true";
  return ++asked;
}

async function list(isMore) {
  const query = { prefix, limit: narrow.matches ? 12 : 50 };
  if (isMore && cursor) query.cursor = cursor;
  const number = beginSearch();
  remember(openKey);
  showPath(prefix, isSearch ? null : separator);
  if (!$("keys").children.length) $("keys").append(element("li", { class: "quiet empty" }, "Reading the first keys …"));
  try {
    const page = await (isSearch ? entriesOf(query) : levelOf({ ...query, separator }));
    if (number !== asked) return; // a newer search has begun
    if (!isMore) {
      place(null);
      $("keys").replaceChildren();
    }
    page.entries.forEach(insert);
    cursor = page.next;
    $("more").hidden = !cursor;
    const lacks = page.slots_skipped ? "Keys whose copies are on dead nodes are not listed." : "";
    if (lacks) $("keys").append(element("li", { class: "warning" }, lacks));
    else if (!$("keys").querySelector("li")) $("keys").append(empty());
  } catch (error) {
    if (number === asked) $("keys").replaceChildren(element("li", { class: "problem" }, error.message));
  } finally {
    if (number === asked) $("keys").ariaBusy = null;
  }
}

function empty() {
  return element("li", { class: "quiet empty" }, prefix ? "No keys begin with this prefix." : "There are no keys yet. Type a name and choose “New key”.");
}

function item(about) {
  const ariaCurrent = about.key === openKey ? "true" : null;
  if (typeof about.key !== "string") return element("li", { class: "quiet", about }, `${keyText(about.key)} (not UTF-8, so it cannot be opened here)`);
  if (!about.isGroup) return element("li", { "data-name": about.key, about, ariaCurrent }, cells(about));
  return element("li", { class: "group", about, prefixOfLevel: about.key },
    element("button", { type: "button" }, about.key), element("span", { class: "about" }, "group ›"));
}

function cells(about) {
  return [
    element("button", { type: "button" }, about.key),
    element("span", { class: "preview" }, about.preview ?? ""),
    element("span", { class: "about" },
      element("span", {}, about.problem ? "damaged" : about.type),
      about.size !== undefined && element("span", {}, bytes(about.size)),
      about.expires_at && element("span", { class: "expiry", title: about.expires_at }, expiry(about.expires_at))),
  ];
}
