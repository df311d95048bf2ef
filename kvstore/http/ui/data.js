// Moves between groups, searches and keys. The address says where the user is, so it can be sent to
// somebody. Each group and each search is a step in the browser's history, and so is opening a value
// on a telephone. A step remembers how far the list was read and scrolled.

import { showPath } from "./levels.js";
import { belongsTo, buttonNear, buttonOf, expectList, markOpen, narrow, pagesShown, refreshList, showKey, showList } from "./list.js";
import { mayDiscard, panel } from "./panel.js";
import { caller, mayWriteAny } from "./session.js";
import { $ } from "./text.js";
import { createValue, openValue } from "./value.js";

const TYPING_MS = 250;

// The search field cannot hold the prefix, because it drops line breaks.
let place = { prefix: "", separator: ":", isSearch: false };
let openKey = null;
let typing = 0;
let locate = null;

// What the views of a value report; see value.js.
const on = {
  changed: showKey,
  located: (key, slot) => locate(slot && { key, slot: slot.slot, members: slot.members.length ? slot.members : slot.owners, isPlan: !slot.members.length }),
  created(key) {
    if (!belongsTo(place, key)) enterGroup(key.slice(0, key.lastIndexOf(place.separator) + 1));
    setOpenKey(key);
  },
  deleted(key) {
    if (panel.contains(document.activeElement)) (buttonNear(key) ?? $("prefix")).focus();
    showKey(key, null);
    setOpenKey(null, key);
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

// Returns when the first keys are shown, and the value that the address names. `showSlot` gets the slot
// of the open key.
export function startBrowser(showSlot) {
  locate = showSlot;
  $("new").hidden = !mayWriteAny();
  history.scrollRestoration = "manual"; // the browser would scroll before the rows are there
  addEventListener("popstate", followAddress);
  addEventListener("scrollend", () => pagesShown() && remember(), { capture: true });
  return followAddress();
}

// Brings the list and the open value up to date, after a report of the cluster.
export function refreshBrowser() {
  panel.firstChild?.refreshSlot?.();
  if (refreshList()) panel.firstChild?.checkVersion?.();
}

// Writes where the user is into the present step of the history, or into a new one.
function remember(method = "replaceState") {
  history[method]({ caller: caller.name, pages: pagesShown(), top: $("keys").scrollTop, y: scrollY }, "", addressOfPage());
}

function addressOfPage() {
  const { prefix, separator, isSearch } = place;
  const needsSeparator = !isSearch && (prefix || separator !== ":");
  const shown = { ...(prefix && { prefix }), ...(needsSeparator && { separator }), ...(openKey !== null && { key: openKey }) };
  return Object.keys(shown).length ? `#${new URLSearchParams(shown)}` : location.pathname;
}

// If the user keeps unsaved input, only the list follows. The steps of another token lead to the start.
async function followAddress() {
  const isOwn = (history.state?.caller ?? caller.name) === caller.name;
  const step = isOwn ? history.state : null;
  const wanted = new URLSearchParams(isOwn ? location.hash.slice(1) : "");
  const prefix = wanted.get("prefix") ?? "";
  const key = wanted.get("key") || null;
  const next = { prefix, separator: wanted.get("separator") || ":", isSearch: prefix !== "" && !wanted.get("separator") };
  $("prefix").value = prefix;
  const listed = list(next, step?.pages || 1);
  const opened = (key === null ? panel.firstChild : key !== openKey) && mayDiscard() && (key === null ? close() : open(key));
  history.replaceState(step ?? { caller: caller.name }, "", addressOfPage());
  await Promise.all([listed, opened]);
  if (place !== next || !step?.pages) return;
  $("keys").scrollTop = step.top;
  scrollTo(0, step.y);
}

function list(next, pages) {
  clearTimeout(typing);
  place = next;
  showPath(place.prefix, place.isSearch ? null : place.separator);
  return showList(place, pages);
}

// Lists another place. A search that is refined stays one step of the history.
function goTo(next) {
  const before = addressOfPage();
  const isRefined = place.isSearch && next.isSearch;
  if (pagesShown()) remember();
  list(next);
  remember(isRefined || addressOfPage() === before ? "replaceState" : "pushState");
}

function enterGroup(prefix, separator = place.separator) {
  $("prefix").value = prefix;
  goTo({ prefix, separator, isSearch: false });
}

function setOpenKey(key, panelBelow = key) {
  openKey = key;
  markOpen(key, panelBelow);
  locate(null);
  remember();
}

// On a telephone the panel fills the screen, so Back is expected to close it.
function addStepForPanel() {
  if (!narrow.matches || panel.firstChild) return;
  remember();
  remember("pushState");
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
    addStepForPanel();
    open(name);
    panel.focus();
  }
});

$("new").addEventListener("click", () => {
  if (!mayDiscard()) return;
  addStepForPanel();
  setOpenKey(null);
  createValue($("prefix").value, on);
});

$("browser").addEventListener("keydown", ({ key }) => key === "Escape" && panel.firstChild && mayDiscard() && on.closed());

// The link must not change the address, which says what is open.
$("skip").addEventListener("click", (event) => {
  event.preventDefault();
  $("data").focus();
});
