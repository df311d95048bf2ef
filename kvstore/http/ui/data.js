// Moves between groups, searches and keys. The address says where the user is, so it can be sent to
// somebody. Each group and each search is a step in the browser's history.

import { showPath } from "./levels.js";
import { belongsTo, buttonNear, buttonOf, expectList, markOpen, showKey, showList } from "./list.js";
import { mayDiscard, panel } from "./panel.js";
import { $ } from "./text.js";
import { createValue, openValue } from "./value.js";

const TYPING_MS = 250;

// The search field cannot hold the prefix, because it drops line breaks.
let place = { prefix: "", separator: ":", isSearch: false };
let openKey = null;
let typing = 0;

// What the views of a value report; see value.js.
const on = {
  changed: showKey,
  located: null,
  created(key) {
    if (!belongsTo(place, key)) enterGroup(key.slice(0, key.lastIndexOf(place.separator) + 1));
    setOpenKey(key);
  },
  deleted(key) {
    if (panel.contains(document.activeElement)) (buttonNear(key) ?? $("prefix")).focus();
    showKey(key, null);
    setOpenKey(null);
  },
  restored(view) {
    setOpenKey(view.key);
    panel.focus();
  },
  closed() {
    ((openKey !== null && buttonOf(openKey)) || $("prefix")).focus();
    close();
  },
};

// Returns when the first keys are shown, and the value that the address names. `locate` gets the slot
// of the open key.
export function startBrowser(locate) {
  on.located = locate;
  addEventListener("popstate", followAddress);
  return followAddress();
}

function addressOfPage() {
  const { prefix, separator, isSearch } = place;
  const needsSeparator = !isSearch && (prefix || separator !== ":");
  const shown = { ...(prefix && { prefix }), ...(needsSeparator && { separator }), ...(openKey !== null && { key: openKey }) };
  return Object.keys(shown).length ? `#${new URLSearchParams(shown)}` : location.pathname;
}

// If the user keeps unsaved input, only the list follows.
function followAddress() {
  const wanted = new URLSearchParams(location.hash.slice(1));
  const prefix = wanted.get("prefix") ?? "";
  const key = wanted.get("key") || null;
  $("prefix").value = prefix;
  const listed = list({ prefix, separator: wanted.get("separator") || ":", isSearch: prefix !== "" && !wanted.get("separator") });
  if (key !== openKey && mayDiscard()) return Promise.all([listed, key === null ? close() : open(key)]);
  history.replaceState(null, "", addressOfPage());
  return listed;
}

function list(next) {
  clearTimeout(typing);
  place = next;
  showPath(place.prefix, place.isSearch ? null : place.separator);
  return showList(place);
}

// Lists another place. A search that is refined stays one step of the history.
function goTo(next) {
  const before = addressOfPage();
  const isRefined = place.isSearch && next.isSearch;
  list(next);
  if (isRefined || addressOfPage() === before) history.replaceState(null, "", addressOfPage());
  else history.pushState(null, "", addressOfPage());
}

function enterGroup(prefix, separator = place.separator) {
  $("prefix").value = prefix;
  goTo({ prefix, separator, isSearch: false });
}

function setOpenKey(key) {
  openKey = key;
  markOpen(key);
  on.located(null);
  history.replaceState(null, "", addressOfPage());
}

function open(key) {
  setOpenKey(key);
  return openValue(key, on);
}

function close() {
  setOpenKey(null);
  panel.replaceChildren();
}

// The prefix in the search field, with the line breaks that the field has dropped.
const typedPrefix = () => ($("prefix").value === place.prefix.replace(/[\r\n]/g, "") ? place.prefix : $("prefix").value);

$("prefix").addEventListener("input", () => {
  expectList();
  clearTimeout(typing);
  typing = setTimeout(() => goTo({ ...place, prefix: $("prefix").value, isSearch: $("prefix").value !== "" }), TYPING_MS);
});

$("search").addEventListener("submit", (event) => {
  event.preventDefault();
  goTo({ ...place, prefix: typedPrefix(), isSearch: true });
});

$("separators").addEventListener("click", ({ target }) => target.matches("button") && enterGroup(typedPrefix(), target.value));

$("list").addEventListener("click", ({ target }) => {
  const { group, name } = target.closest("[data-group], [data-name]")?.dataset ?? {};
  if (group !== undefined) {
    enterGroup(group);
    $("path").lastChild.focus(); // the button that was pressed is gone
  } else if (name !== undefined && mayDiscard()) {
    open(name);
    panel.focus();
  }
});

$("new").addEventListener("click", () => {
  if (!mayDiscard()) return;
  setOpenKey(null);
  createValue($("prefix").value, on);
});

$("browser").addEventListener("keydown", ({ key }) => key === "Escape" && panel.firstChild && mayDiscard() && on.closed());

// The link must not change the address, which says what is open.
$("skip").addEventListener("click", (event) => {
  event.preventDefault();
  $("data").focus();
});
