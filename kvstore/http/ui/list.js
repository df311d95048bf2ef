// Lists one level of keys, or in a search all keys with a prefix. Each key has its type, size, expiry
// and first characters. The open value stands beside the list, or on a telephone right below its key.
//
// Everything that is shown follows from `listing` and `openKey`, in `draw`. Another place gets a new
// listing, so a late answer can only change a listing that is not shown any more.

import { entriesOf } from "./api.js";
import { countdown } from "./expiry.js";
import { levelOf } from "./levels.js";
import { panel } from "./panel.js";
import { $, bytes, element, inKeyOrder, keyName, keyText, show, sortKey, withCode } from "./text.js";

const PAUSE_MS_MIN = 2000;
const PAUSE_MS_MAX = 30000;
const PAUSE_PER_READ = 20; // a pause is this many times as long as the read before it

export const narrow = matchMedia("(max-width: 60rem)");
const panelRow = element("li", { "data-key": "value" });

let listing = null;
let openKey = null;
let panelKey = null; // the key below which the panel stands. A deleted key still gives it its place

// Lists the first pages of a place: `prefix`, `separator` and `isSearch`. Until they arrive, the old rows stay.
export function showList(place, pages = 1) {
  listing = { place, entries: listing?.entries ?? [], pages: 0, cursor: null, error: null, isIncomplete: false, reading: null };
  return readPages(listing, null, pages);
}

export const pagesShown = () => listing.pages;

const listedEntry = (key) => listing.entries.find((entry) => isKey(entry, key));

// Marks the rows as outdated while the user types another prefix.
export function expectList() {
  listing = { ...listing, pages: 0, cursor: null, error: null, reading: new Map() };
  draw();
}

// Reads the shown pages again if the pause after the last read is over, and returns whether it was.
export function refreshList() {
  const isDue = listing && !listing.reading && Date.now() >= listing.pausesUntil;
  if (isDue) readPages(listing, null, listing.pages || 1);
  return isDue;
}

// Returns up to `count` pages from a cursor on, as one page.
async function fetchPages(own, cursor, count) {
  const { prefix, separator, isSearch } = own.place;
  const all = { entries: [], next: cursor, count: 0 };
  do {
    const query = { prefix, limit: narrow.matches ? 12 : 50, ...(all.next && { cursor: all.next }) };
    const page = await (isSearch ? entriesOf(query) : levelOf({ ...query, separator }));
    all.entries.push(...page.entries);
    all.next = page.next;
    all.slots_skipped ||= page.slots_skipped;
    all.count += 1;
  } while (all.next && all.count < count && own === listing);
  return all;
}

// Reads the pages at a cursor, or the first pages, which replace all rows. Returns their entries.
async function readPages(own, cursor, count) {
  const begun = Date.now();
  const changes = new Map(); // those of the user while the page is on its way, which may lack them
  own.reading = changes;
  draw();
  const { page, error } = await fetchPages(own, cursor, count).then((page) => ({ page }), (error) => ({ error }));
  if (own !== listing || own.reading !== changes) return [];
  if (page) addPage(page, Boolean(cursor));
  else if (!own.pages) own.entries = [];
  else if (!cursor) own.entries = own.entries.map(nameOnly);
  own.error = error;
  own.reading = null;
  const pauseMs = error || own.isIncomplete ? 0 : PAUSE_PER_READ * (Date.now() - begun);
  own.pausesUntil = Date.now() + Math.min(Math.max(pauseMs, PAUSE_MS_MIN), PAUSE_MS_MAX);
  changes.forEach((about, key) => setEntry(key, about));
  draw();
  return page?.entries ?? [];
}

function addPage(page, isMore) {
  const open = listedEntry(openKey);
  const all = [...(isMore ? listing.entries : []), ...page.entries];
  if (!listing.pages) $("keys").scrollTop = 0;
  listing.entries = [...new Map(all.map((entry) => [idOf(entry), entry])).values()].sort(inKeyOrder);
  listing.pages = (isMore ? listing.pages : 0) + page.count;
  listing.cursor = page.next;
  listing.isIncomplete = Boolean(page.slots_skipped) || (isMore && listing.isIncomplete);
  const last = listing.entries.at(-1);
  if (open && last && page.next && inKeyOrder(last, open) < 0) setEntry(open.key, isMore ? open : nameOnly(open)); // it is on a later page
}

$("more").addEventListener("click", async () => {
  if (!listing.cursor) return;
  const [first] = await readPages(listing, listing.cursor, 1);
  const row = first && rowOf(idOf(first));
  row?.scrollIntoView({ block: narrow.matches ? "start" : "nearest" });
  if (row && !narrow.matches) $("keys").scrollTop = row.offsetTop;
  row?.querySelector("button")?.focus({ preventScroll: true });
});

const nameOnly = ({ key, isGroup }) => ({ key, isGroup }); // for an entry that could not be read again
const isKey = (entry, key) => !entry.isGroup && entry.key === key;
const idOf = (entry) => `${entry.isGroup ? "group" : "key"} ${sortKey(entry)}`;
const rowOf = (id) => [...$("keys").children].find((row) => row.dataset.key === id);

export const buttonOf = (key) => rowOf(idOf({ key }))?.querySelector("button");

// Returns the button of the row after a key's row, or else of the row before it.
export function buttonNear(key) {
  const buttons = [...$("keys").querySelectorAll(":scope > li > button")];
  const at = buttons.indexOf(buttonOf(key));
  return at < 0 ? undefined : (buttons[at + 1] ?? buttons[at - 1]);
}

// Returns whether a key is listed at a place, and not in a group below it or elsewhere.
export const belongsTo = ({ prefix, separator, isSearch }, key) => key.startsWith(prefix) && (isSearch || !key.includes(separator, prefix.length));

function setEntry(key, about) {
  listing.entries = listing.entries.filter((entry) => !isKey(entry, key));
  if (about && belongsTo(listing.place, key)) listing.entries = [...listing.entries, about].sort(inKeyOrder);
}

// Shows a key as it is now; null stands for one that does not exist.
export function showKey(key, about) {
  listing.reading?.set(key, about);
  setEntry(key, about);
  draw();
}

export function markOpen(key, below = key) {
  openKey = key;
  panelKey = below;
  if (listing) draw();
}

narrow.addEventListener("change", () => listing && draw());

function draw() {
  const focused = document.activeElement;
  const rows = listing.entries.map(rowFor);
  const isInList = narrow.matches && panelKey !== null && belongsTo(listing.place, panelKey);
  if (isInList) rows.splice(listing.entries.findLastIndex((entry) => inKeyOrder(entry, { key: panelKey }) <= 0) + 1, 0, panelRow);
  placePanel(isInList);
  show($("keys"), rows, note());
  $("keys").ariaBusy = listing.pages || listing.error ? null : "true";
  $("more").hidden = !listing.cursor;
  if (document.activeElement !== focused) focused.focus({ preventScroll: true }); // an element that is moved loses the focus
}

function placePanel(isInList) {
  if (isInList && panel.parentNode !== panelRow) panelRow.append(panel);
  else if (!isInList && narrow.matches && panel.nextElementSibling !== $("list")) $("list").before(panel);
  else if (!narrow.matches && panel.previousElementSibling !== $("list")) $("list").after(panel);
}

function note() {
  const { place, entries, pages, cursor, error, isIncomplete } = listing;
  const line = (kind, text) => element("li", { class: `note ${kind}` }, withCode(text));
  if (error) return line("problem", error.message);
  if (isIncomplete) return line("warning", "Keys whose copies are on dead nodes are not listed.");
  if (entries.length || cursor) return null;
  if (!pages) return line("quiet", "Reading the first keys …");
  return line("quiet", place.prefix ? "No keys begin with this prefix." : "There are no keys yet. Type a name and choose “New key”.");
}

function rowFor(about) {
  const id = { "data-key": idOf(about) };
  if (typeof about.key !== "string") return element("li", { ...id, class: "quiet" }, `${keyText(about.key)} (not UTF-8, so it cannot be opened here)`);
  const name = element("button", { type: "button" }, keyName(about.key));
  if (about.isGroup) return element("li", { ...id, class: "group", "data-group": about.key }, name, element("span", { class: "about" }, "group ›"));
  return element("li", { ...id, "data-name": about.key, ariaCurrent: about.key === openKey ? "true" : null }, name,
    element("span", { class: "preview" }, about.preview ?? ""),
    element("span", { class: "about" },
      element("span", { class: "type" }, about.problem ? "damaged" : about.type),
      about.size !== undefined && element("span", {}, bytes(about.size)),
      about.expires_at && countdown(about.expires_at)));
}
