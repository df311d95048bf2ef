// The views of one value: reading, editing, replacing and deleting it, and creating a key.
//
// They tell the rest of the page what happens through `on`: `changed(key, about)` with the key's entry
// for the list, or null if it is gone; `located(key, slot)`; `created(key)`; `deleted(key)`;
// `restored(view)`; and `closed()`. The view of a key may have `refreshSlot()` and `checkVersion()`,
// which keep it up to date.

import { entryOf } from "./api.js";
import { damageBy, isEditable, typeChangeBy } from "./changes.js";
import { CR, forEditing, hasMixedEnds, hex, HEX_BYTES_MAX, isJson, looksLikeJson, pretty, restored } from "./editing.js";
import { countdown, expiryFields } from "./expiry.js";
import { isOnlyReading, isShown, mayDiscard, newView, runChange, showError, showMessages, showView } from "./panel.js";
import { download, expire, OBJECT_BYTES_MAX, read, remove, slotOf, store, versionOf, whyReadOnly } from "./stored.js";
import { bytes, element, keyName, keyText, press, show, withCode } from "./text.js";

const ARRAY = "NumPy array";
const UNTYPED = "application/octet-stream";
const JSON_TYPES = /[/+]json\s*(;|$)/;

export function openValue(key, on) {
  const waiting = newView(key, element("p", { class: "quiet" }, "Reading ", keyName(key), " …"));
  return load(showView(waiting), key, on);
}

// Replaces a view with the key's current value, unless the user has left the view meanwhile.
async function load(view, key, on, note = "") {
  const { value, error } = await read(key).then((value) => ({ value }), (error) => ({ error }));
  if (!isShown(view)) return;
  const next = showView(value ? viewOf(value, on) : newView(key, heading(key), actions(press("Try again", () => openValue(key, on)))));
  if (error?.status === 404) on.changed(key, null);
  if (value?.about) on.changed(key, value.about);
  on.located(key, value?.slot);
  if (note) showMessages(next, [note]);
  if (!error) return;
  next.alert.append(...withCode(error.message));
  next.checkVersion = async () => {
    const version = await versionOf(key);
    if (version || (version === null && error.status !== 404)) load(next, key, on);
  };
}

const heading = (key) => element("h3", {}, keyName(key));
const leaderOf = (slot) => (slot ? `, ${slot.primary ? `led by ${slot.primary}` : "no known leader"}` : "");
const fact = (name, ...value) => [element("dt", {}, name), element("dd", {}, ...value)];
const actions = (...buttons) => element("div", { class: "actions" }, buttons);

// The functions below get an `open` value: the `value` itself, `on`, its `view`, the part of the view
// that has the `content` or the editor, and the fields for the `expiry`.
function viewOf(value, on) {
  const { key, slot, about, readOnly } = value;
  const content = element("div");
  const open = { value, on, content, expiry: expiryFields() };
  const inContent = (text, action, kind) => press(text, () => {
    if (!mayDiscard(content)) return;
    open.view.alert.replaceChildren();
    action();
  }, kind);
  const forms = formsOf(value);
  const leader = element("span", { class: "leader" }, leaderOf(slot));
  const outdated = element("p", { class: "warning", hidden: true }, "This key has changed since you opened it. ",
    press("Show the new value", () => mayDiscard() && openValue(key, on), "quiet"));
  const gone = element("p", { class: "warning", hidden: true }, "This key was deleted or has expired since you opened it.");
  open.view = newView(key, [
    heading(key),
    element("dl", {}, fact("Type", about?.type ?? value.contentType), fact("Size", bytes(about?.size ?? value.size)), fact("Expires", expiryOf(open)),
      fact("Version", value.version), slot && fact("Slot", slot.slot, leader), (about?.arrays ?? []).flatMap((line) => fact("Array", line))),
    outdated,
    gone,
    element("p", { class: "quiet read-only" }, withCode(readOnly)),
    actions(
      !readOnly && isEditable(value) && inContent("Edit", () => edit(open)),
      press("Download", () => download(value).catch((error) => error.name === "AbortError" || showError(open.view, error.message))),
      ...(readOnly ? [] : [...upload(open, "Replace with a file"), inContent("Delete", () => askToDelete(open), "danger")]),
      forms.length > 1 && element("span", { class: "forms" }, forms.map((form) => inContent(form.name, () => showForm(open, form), "quiet")))),
  ], content);
  open.view.checkVersion = async () => {
    const version = await versionOf(key);
    if (version === undefined || open.view.matches(".busy")) return; // the change may be the user's own
    outdated.hidden = [value.version, null].includes(version);
    gone.hidden = version !== null;
  };
  open.view.refreshSlot = async () => {
    const present = await slotOf(key);
    show(leader, leaderOf(present));
    if (isShown(open.view)) on.located(key, present);
  };
  showForm(open, forms[0]);
  return open.view;
}

// The forms in which a value can be read, the most readable one first.
function formsOf({ about, body, text, isWhole, kind, contentType }) {
  const raw = kind === "text" ? new TextEncoder().encode(text) : body;
  const forms = [{ name: "Hex", text: hex(raw), isWhole: isWhole && raw.length <= HEX_BYTES_MAX }];
  if (text === null) return forms;
  forms.unshift({ name: "Text", text, isWhole });
  const isIndented = kind === "JSON" || (kind === "bytes" && (JSON_TYPES.test(contentType) || looksLikeJson(text)));
  if (isIndented && pretty(text) !== text) forms.unshift({ name: "JSON", text: pretty(text), isWhole });
  if (about?.type === ARRAY) forms.unshift({ name: "Array", text: about.preview, isWhole: true });
  return forms;
}

function showForm({ content }, { text, isWhole }) {
  const note = isWhole ? "" : "This is only the start. Download the value to see all of it.";
  content.replaceChildren(element("p", { class: "quiet" }, note), element("pre", { tabIndex: 0 }, text));
}

// Runs `write`, and then shows the key as it is now: in the list, and in the panel if it is still there.
async function change({ value: { key, version }, on, view }, progress, note, write) {
  if (!(await runChange(view, { key, progress, restore: on.restored }, write))) return;
  if (isShown(view) && !version) on.created(key);
  if (isShown(view)) await load(view, key, on, note);
  else if (isOnlyReading(key)) await openValue(key, on); // it was opened again before the write ended
  else await entryOf(key).then((about) => about && on.changed(key, about), () => {}); // the row is only outdated
}

function expiryOf(open) {
  const { value, expiry: { number, unit } } = open;
  const set = (ttl, note) => mayDiscard(open.content) && change(open, "Saving …", note, () => expire(value, ttl()));
  const form = element("form", { noValidate: true }, "in ", number, unit, element("button", { class: "primary" }, "Set"),
    press("Never", () => set(() => "never", "This key does not expire any more.")));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    set(() => open.expiry.seconds({ isRequired: true }), "The expiry was changed.");
  });
  const shown = element("span", {}, value.expiresAt ? countdown(value.expiresAt) : "never", " ", !value.readOnly && press("Change", () => {
    shown.replaceWith(form);
    number.focus();
  }, "quiet"));
  return shown;
}

// Shows a text field and its buttons in the content, and returns the field. Escape cancels.
function showEditor(open, { text, label, options, save, cancel }) {
  const area = element("textarea", { defaultValue: forEditing(text), "aria-label": label, spellcheck: false });
  const close = () => mayDiscard() && cancel();
  area.addEventListener("keydown", (event) => {
    if (event.key !== "Escape") return;
    event.stopPropagation(); // the value stays open
    close();
  });
  const saveOrRefuse = () => {
    try {
      save(restored(text, area.value));
    } catch (error) {
      showError(open.view, error.message);
    }
  };
  open.content.replaceChildren(area, actions(options, press("Save", saveOrRefuse, "primary"), press("Cancel", close)));
  return area;
}

function edit(open) {
  const { value, on, expiry } = open;
  const save = (text) => {
    const breaksJson = value.kind === "bytes" && JSON_TYPES.test(value.contentType) && isJson(value.text) && !isJson(text);
    const damage = damageBy(value, text);
    if (damage) throw new Error(`${damage} Nothing was saved. Make this change with a program.`);
    const doubt = breaksJson ? "This is not valid JSON any more." : typeChangeBy(value, text);
    if (doubt && !confirm(`${doubt} Save it anyway?`)) return;
    change(open, "Saving …", "Saved.", () => store(value, text, expiry.seconds()));
  };
  const text = value.kind === "JSON" ? pretty(value.text) : value.text;
  if (hasMixedEnds(text) && text.includes(CR)) {
    showError(open.view, `This page cannot edit a text that has both mixed line ends and the character ${CR}. Replace it with a file.`);
    return;
  }
  const options = hasMixedEnds(text) && element("span", { class: "quiet" }, `This text has mixed line ends. ${CR} is a carriage return.`);
  showEditor(open, { text, label: `Value of ${keyText(value.key)}`, options, save, cancel: () => openValue(value.key, on) }).focus();
}

// Opens an editor for a key that does not exist yet.
export function createValue(key, on) {
  const name = element("input", { class: "name", defaultValue: key, autocomplete: "off", autocapitalize: "off", spellcheck: false, "aria-label": "Name of the new key" });
  const value = { get key() { return name.value; }, version: null };
  const open = { value, on, content: element("div"), expiry: expiryFields() };
  const { number, unit } = open.expiry;
  const expires = element("dl", {}, fact("Expires", element("span", {}, "in ", number, unit, element("span", { class: "quiet" }, "optional"))));
  const readOnly = element("p", { class: "warning read-only", "aria-live": "polite" });
  open.view = newView(null, [element("h3", {}, "New key"), name, readOnly, expires, actions(...upload(open, "Upload a file"))], open.content);
  const checkName = async (typed) => {
    const why = typed && await whyReadOnly(typed);
    if (typed === name.value) show(readOnly, withCode(why));
  };
  name.addEventListener("input", () => checkName(name.value));
  checkName(name.value);

  const kind = element("select", { "aria-label": "Store as" }, ["text", "JSON"].map((one) => element("option", {}, one)));
  const save = (text) => change(open, "Saving …", "Saved.", () => store({ ...named(value), kind: kind.value }, text, open.expiry.seconds()).catch((error) => {
    throw error.isUnfit && kind.value === "JSON" ? new Error(`${error.message} Correct it, or choose “Store as text”.`) : error;
  }));
  const options = element("label", {}, "Store as ", kind);
  const area = showEditor(open, { text: "", label: `Value of ${key ? keyText(key) : "the new key"}`, options, save, cancel: on.closed });
  const suggest = () => { kind.value = /^\s*[{[]/.test(area.value) ? "JSON" : "text"; };
  area.addEventListener("input", suggest);
  kind.addEventListener("change", () => area.removeEventListener("input", suggest));
  number.addEventListener("keydown", (event) => event.key === "Enter" && open.content.querySelector(".primary").click());
  showView(open.view);
  (key && !/[:/]$/.test(key) ? area : name).focus();
  name.setSelectionRange(key.length, key.length);
}

function named(value) {
  if (!value.key) throw new Error("Enter a name for the key.");
  return value;
}

// Returns the type with which a file replaces a value. That is the value's own, unless the user agrees to another.
async function typeFor(file, value) {
  const agree = (why, question) => {
    if (!confirm(`${why}\n\n${question}`)) throw new Error(`${why} Nothing was stored.`);
  };
  if (value.kind === "JSON" && file.size <= OBJECT_BYTES_MAX) {
    const text = await file.text();
    const hasUnreadArray = !value.isWhole && (value.about?.arrays || value.about?.type === ARRAY);
    const doubt = hasUnreadArray ? "This replaces a NumPy array, which could become unreadable." : damageBy(value, text) ?? typeChangeBy(value, text);
    if (doubt) agree(doubt, `Store ${file.name} anyway?`);
  }
  const own = value.contentType.split(";")[0].trim().toLowerCase();
  if (value.kind !== "bytes" || ["", UNTYPED, file.type].includes(own)) return value;
  const why = `This key has the type ${own}, but ${file.name} has ${file.type ? `the type ${file.type}` : "an unknown type"}.`;
  agree(why, file.type ? `Change the key's type to ${file.type}?` : `Store the file as ${own}?`);
  return { ...value, contentType: file.type || value.contentType };
}

// Returns a button and its hidden file field.
function upload(open, label) {
  const { value, content, expiry } = open;
  const input = element("input", { type: "file", hidden: true });
  const send = async (file) => {
    const asBytes = { ...named(value), kind: "bytes", contentType: file.type || UNTYPED };
    try {
      await store(value.version ? await typeFor(file, value) : asBytes, file, expiry.seconds());
    } catch (error) {
      if (!error.isUnfit) throw error;
      const why = `${file.name} cannot be stored as ${value.kind}. ${error.message}`;
      if (!confirm(`${why}\n\nChange the type of ${keyText(value.key)} to bytes?`)) throw new Error(why);
      await store(asBytes, file, expiry.seconds());
    }
  };
  input.addEventListener("change", () => {
    const [file] = input.files;
    input.value = ""; // or the same file could not be chosen again
    if (file && mayDiscard(content)) change(open, `Sending ${file.name} (${bytes(file.size)}) …`, `${file.name} is stored.`, () => send(file));
  });
  return [press(label, () => input.click()), input];
}

function askToDelete({ value, on, view, content }) {
  const { key } = value;
  const sure = press(["Delete ", ...keyName(key)], async ({ detail: clicks }) => {
    if (clicks > 1) return; // the second half of a double click on "Delete"
    if (!(await runChange(view, { key, progress: "Deleting …", restore: on.restored }, () => remove(value)))) return;
    if (!isShown(view)) return on.changed(key, null);
    const result = showView(newView(null, []));
    on.deleted(key);
    return showMessages(result, [...keyName(key), " is deleted."]);
  }, "danger");
  content.replaceChildren(element("p", {}, "This cannot be undone."), actions(sure, press("Keep it", () => mayDiscard() && openValue(key, on))));
  sure.focus();
}
