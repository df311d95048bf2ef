// Shows one value, and changes it. It is only saved, replaced or deleted if it still has the version
// that was shown.

import { ask, entryOf, keyPath, token } from "./api.js";
import { decode, forEditing, hex, looksLikeJson, pretty, restored, unquoted } from "./editing.js";
import { $, bytes, element, expiry } from "./text.js";

const SHOWN_BYTES_MAX = 262144;
const START_BYTES = 16384; // of a larger value
const JSON_TYPE = "application/json";
const RAW_JSON_TYPE = "text/json"; // kept byte for byte, where `application/json` is a value of its own
const UNITS = [["seconds", 1], ["minutes", 60], ["hours", 3600], ["days", 86400]];

let current = null; // the key that is shown
let editor = null; // the text field that is open, with its text before any change

// Asks before text is lost that was not saved.
export function mayLeave() {
  const isChanged = editor?.area.isConnected && editor.area.value !== editor.before;
  return !isChanged || confirm("Discard your unsaved changes?");
}

addEventListener("beforeunload", (event) => {
  if (editor?.area.isConnected && editor.area.value !== editor.before) event.preventDefault();
});

// Opens the value of a key; `about` is its entry in the list.
export async function openValue(about, on, note = "") {
  const { key } = about;
  current = key;
  try {
    const [head, place] = await Promise.all([
      ask(keyPath(key), { method: "HEAD" }),
      ask(`v1/cluster/slots?key=${encodeURIComponent(key)}`).then((answer) => answer.json(), () => null),
    ]);
    if (current !== key) return;
    const type = head.headers.get("Content-Type") ?? "";
    const value = {
      about, key, on, type, version: head.headers.get("ETag"),
      expires_at: head.headers.get("X-KV-Expires-At"), slot: place?.slots?.[0],
    };
    value.size = Number(head.headers.get("Content-Length"));
    value.isWhole = value.size <= SHOWN_BYTES_MAX;
    const headers = value.isWhole ? {} : { Range: `bytes=0-${START_BYTES - 1}` };
    value.body = new Uint8Array(await (await ask(keyPath(key), { headers })).arrayBuffer());
    value.text = decode(value.body, value.isWhole);
    // A text that a program stored comes as a JSON string: people see the text itself.
    if (type === JSON_TYPE && value.text?.startsWith('"')) Object.assign(value, { isText: true, text: unquoted(value.text) });
    if (current === key) showValue(value, note);
  } catch (error) {
    const text = error.status === 404 ? "This key does not exist any more." : error.message;
    $("value").replaceChildren(element("h3", {}, key), failure(text));
  }
}

export function closeValue() {
  current = null;
  $("value").replaceChildren();
}

// Opens an editor for a key that does not exist yet.
export function createValue(key, on) {
  current = key;
  const name = element("input", { value: key, autocomplete: "off", spellcheck: false, "aria-label": "Name of the new key" });
  const value = { get key() { return name.value; }, on, version: null, text: "" };
  const view = element("div");
  $("value").replaceChildren(element("h3", {}, "New key"), name, element("div", { class: "actions" }, upload(value)), view);
  edit(value, view);
  if (!key) name.focus();
}

function showValue(value, note) {
  const { slot, text } = value;
  if (slot) value.on.locate({ key: value.key, slot: slot.slot, members: slot.members.length ? slot.members : [slot.primary].filter(Boolean) });
  const view = element("div");
  const forms = formsOf(value);
  const view_as = ([, shown]) => view.replaceChildren(element("pre", { tabIndex: 0 }, shown));
  $("value").replaceChildren(
    element("h3", {}, value.key),
    element("p", { role: "status" }, note),
    element("dl", {}, fact("Type", value.about.type ?? value.type), fact("Size", bytes(value.size)), expires(value),
      fact("Version", value.version), slot && fact("Slot", `${slot.slot}, led by ${slot.primary ?? "nobody"}`)),
    element("div", { class: "actions" },
      text !== null && value.isWhole && press("Edit", () => edit(value, view)),
      press("Download", () => download(value).catch((error) => view.append(failure(error.message)))),
      upload(value),
      press("Delete", () => remove(value, view), "danger"),
      forms.length > 1 && element("span", { class: "forms" }, forms.map((form) => press(form[0], () => view_as(form), "quiet")))),
    element("p", { class: "quiet" }, value.isWhole ? "" : "This is only the start. Download the value to see all of it."),
    view);
  view_as(forms[0]);
}

const fact = (name, ...value) => [element("dt", {}, name), element("dd", {}, ...value)];

// The forms in which a value can be read, the most readable one first.
function formsOf({ body, text, type, isText }) {
  const forms = [["Hex", hex(body)]];
  if (text !== null) forms.unshift(["Text", text]);
  const isJson = text !== null && !isText && (/[/+]json\s*(;|$)/.test(type) || looksLikeJson(text));
  if (isJson && pretty(text) !== text) forms.unshift(["JSON", pretty(text)]);
  return forms;
}

function expires(value) {
  const shown = element("span", { title: value.expires_at ?? "" }, expiry(value.expires_at));
  const place = element("span", {}, shown, " ", press("Change", () => {
    const number = element("input", { type: "number", min: 1, value: 10, "aria-label": "Expires in" });
    const unit = element("select", { "aria-label": "Unit" }, UNITS.map(([name, seconds]) => element("option", { value: seconds, selected: seconds === 60 }, name)));
    const set = async (query) => {
      try {
        await ask(keyPath(value.key, query, "/touch"), { method: "POST", headers: { "If-Match": value.version } });
        reopen(value, query.ttl !== "never" ? "The expiry was changed." : "This key does not expire any more.");
      } catch (error) {
        place.replaceChildren(failure(explained(error)));
      }
    };
    place.replaceChildren("in ", number, unit, press("Set", () => set({ ttl: number.value * unit.value }), "primary"), press("Never", () => set({ ttl: "never" })));
    number.select();
  }, "quiet"));
  return fact("Expires", place);
}

// Opens a value again after a change, and shows the change in the list too.
async function reopen({ key, on }, note) {
  const about = await entryOf(key);
  if (!about) return;
  on.changed(key, about);
  await openValue(about, on, note);
  $("value").querySelector(".actions button")?.focus(); // the button that was pressed is gone
}

// Stores a value if the key still has the version that was shown, or still does not exist.
async function store({ key, version }, body, type) {
  const condition = version ? { "If-Match": version } : { "If-None-Match": "*" };
  try {
    await ask(keyPath(key, version ? { ttl: "keep" } : {}), { method: "PUT", body, headers: { "Content-Type": type, ...condition } });
  } catch (error) {
    if (error.status !== 412) throw error;
    throw new Error(version ? explained(error) : "This key already exists. Search for it to change it.");
  }
}

const explained = (error) => (error.status === 412
  ? "Somebody else has changed this value in the meantime. Copy your text, then open the key again." : error.message);

function edit(value, view) {
  const before = value.isText || value.type !== JSON_TYPE ? value.text : pretty(value.text);
  const area = element("textarea", { value: forEditing(before), "aria-label": `Value of ${value.key || "the new key"}`, spellcheck: false });
  const kind = element("select", { "aria-label": "Store as" }, ["text", "JSON"].map((name) => element("option", {}, name)));
  let isChosen = false;
  kind.addEventListener("change", () => { isChosen = true; });
  area.addEventListener("input", () => { if (!isChosen) kind.value = looksLikeJson(area.value) ? "JSON" : "text"; });
  const save = press("Save", async () => {
    save.disabled = true;
    const text = restored(before, area.value);
    const isJson = value.version ? value.type === JSON_TYPE && !value.isText : kind.value === "JSON";
    const isText = value.version ? value.isText : !isJson;
    try {
      await store(value, isText ? JSON.stringify(text) : text, isJson || isText ? JSON_TYPE : value.type);
      await reopen(value, "Saved.");
    } catch (error) {
      save.disabled = false;
      problem.textContent = error.message;
    }
  }, "primary");
  const problem = element("p", { class: "problem", role: "alert" });
  const close = () => {
    if (!mayLeave()) return;
    if (value.version) openValue(value.about, value.on).then(() => $("value").querySelector(".actions button")?.focus());
    else closeValue();
  };
  area.addEventListener("keydown", (event) => {
    if (event.key !== "Escape") return;
    event.stopPropagation(); // the value stays open
    close();
  });
  editor = { area, before: area.value };
  view.replaceChildren(area, element("div", { class: "actions" },
    !value.version && element("label", {}, "Store as ", kind), save,
    press("Cancel", close)), problem);
  area.focus();
}

function remove(value, view) {
  const { about, key, version, on } = value;
  const sure = press(`Delete ${key}`, async () => {
    try {
      await ask(keyPath(key), { method: "DELETE", headers: { "If-Match": version } });
      $("value").replaceChildren(element("p", { role: "status" }, `${key} is deleted.`));
      on.changed(key, null);
    } catch (error) {
      view.append(failure(error.status === 412 ? "The value was changed in the meantime, so it was not deleted." : error.message));
    }
  }, "danger");
  view.replaceChildren(element("p", {}, "This cannot be undone."), element("div", { class: "actions" }, sure, press("Keep it", () => openValue(about, on))));
  sure.focus();
}

// A value may be larger than the memory, so the browser writes it to disk while it arrives. A link does
// this, but cannot carry a token. With a token, the page writes the file itself if the browser allows
// that. Otherwise the value must fit into memory.
async function download({ key }) {
  const name = key.split("/").at(-1);
  if (!token.get()) {
    element("a", { href: keyPath(key), download: name }).click();
  } else if (window.showSaveFilePicker) {
    const file = await window.showSaveFilePicker({ suggestedName: name });
    await (await ask(keyPath(key))).body.pipeTo(await file.createWritable());
  } else {
    const url = URL.createObjectURL(await (await ask(keyPath(key))).blob());
    element("a", { href: url, download: name }).click();
    setTimeout(() => URL.revokeObjectURL(url), 60000);
  }
}

function upload(value) {
  const input = element("input", { type: "file", hidden: true });
  const made = press(value.version ? "Replace with a file" : "Upload a file", () => input.click());
  const note = element("span", { "aria-live": "polite" });
  input.addEventListener("change", async () => {
    const [file] = input.files;
    made.disabled = true;
    note.textContent = ` Sending ${file.name} (${bytes(file.size)}) …`;
    try {
      await store(value, file, file.type === JSON_TYPE ? RAW_JSON_TYPE : file.type || "application/octet-stream");
      if (current === value.key || !value.version) await reopen(value, `${file.name} is stored.`);
    } catch (error) {
      made.disabled = false;
      note.textContent = ` ${error.message}`;
    }
  });
  return element("span", {}, made, input, note);
}

const failure = (text) => element("p", { class: "problem", role: "alert" }, text);

function press(text, action, kind = "") {
  const made = element("button", { type: "button", class: kind }, text);
  made.addEventListener("click", action);
  return made;
}
