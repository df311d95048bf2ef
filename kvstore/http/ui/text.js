// Makes elements and texts. Everything that users wrote goes through `textContent`, so it stays text.

export const $ = (id) => document.getElementById(id);

export function element(name, properties = {}, ...children) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(properties)) {
    if (key === "class") made.className = value;
    else if (/^(aria|data)-|^(datetime|scope|role)$/.test(key)) made.setAttribute(key, value);
    else made[key] = value;
  }
  made.append(...wanted(children));
  return made;
}

export function press(text, action, kind = "") {
  const made = element("button", { type: "button", class: kind }, text);
  made.addEventListener("click", action);
  return made;
}

// Shows what stands in backticks in a node's message as code, or as whatever `mark` makes of it.
export function withCode(text, mark = (code) => element("code", {}, code)) {
  return text.split(/`([^`]+)`/).map((part, at) => (at % 2 ? mark(part) : part)).filter(Boolean);
}

// The same for places that cannot have elements, such as tooltips.
export const plain = (text) => withCode(text, (code) => `“${code}”`).join("");

// Leaves out what a condition has left empty.
const wanted = (children) => children.flat().filter((child) => child !== null && child !== undefined && child !== false);

// Shows children in an element, and keeps each element that is there already: one that is being
// clicked, focused or read out is never replaced. Children with a `data-key` are known by it.
export function show(parent, ...children) {
  const keyed = new Map([...parent.children].filter((child) => child.dataset.key).map((child) => [child.dataset.key, child]));
  const shown = wanted(children).map((child) => (child instanceof Node ? child : document.createTextNode(child)));
  const keys = new Set(shown.map((made) => made.dataset?.key));
  for (const [key, child] of keyed) if (!keys.has(key)) child.remove(); // or all after it would be moved
  shown.forEach((made, at) => {
    const key = made.dataset?.key;
    const known = key ? keyed.get(key) : parent.childNodes[at];
    if (key && known !== parent.childNodes[at]) parent.insertBefore(known ?? made, parent.childNodes[at] ?? null);
    if (known) match(known, made);
    else if (!key) parent.append(made);
    else if (made.parentNode !== parent) parent.append(made);
  });
  while (parent.childNodes.length > shown.length) parent.lastChild.remove();
}

function match(old, made) {
  if (old === made) return;
  if (old.nodeName !== made.nodeName || old.dataset?.key !== made.dataset?.key) {
    old.replaceWith(made);
  } else if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== made.data) old.data = made.data;
  } else {
    for (const { name } of [...old.attributes]) if (!made.hasAttribute(name)) old.removeAttribute(name);
    for (const { name, value } of made.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
    show(old, ...made.childNodes);
  }
}

const INVISIBLE = /[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}]/u;
const ESCAPED = new RegExp(`${INVISIBLE.source}|["\\\\␣]`, "gu");
const ESCAPES = { " ": "␣", "\t": "\\t", "\n": "\\n", "\r": "\\r", '"': '\\"', "\\": "\\\\" };

// Returns a name that no other key has. A key is put in quotes, with escapes, if something other than a
// single space between words cannot be seen. A key that is not UTF-8 arrives as {"$bytes": base64}.
export function keyText(key) {
  if (typeof key !== "string") return atob(key.$bytes).replace(/[^ -~]/g, (byte) => `\\x${byte.charCodeAt(0).toString(16).padStart(2, "0")}`);
  const isPlain = !INVISIBLE.test(key.replace(/(?<=\S) (?=\S)/g, "")) && !key.startsWith('"') && key === key.normalize();
  return isPlain ? key : `"${key.replace(ESCAPED, (one) => ESCAPES[one] ?? `\\u{${one.codePointAt(0).toString(16)}}`)}"`;
}

// Returns the nodes that show a name with its parts from left to right. Without them, a part in Arabic
// or Hebrew changes places with the parts beside it. Invisible marks would be copied with the name.
export function inParts(name) {
  const isolated = (part) => (/[^\0-\u058f]/.test(part) ? element("bdi", {}, part) : part);
  return isolated(name) === name ? [name] : name.split(/([!-/:-@[-`{-~]+)/).filter(Boolean).map(isolated);
}

export const keyName = (key) => inParts(keyText(key));

// Returns a string with one character for each byte of the key, which sorts as the node sorts keys.
export const sortKey = ({ key }) => (key.$bytes ? atob(key.$bytes) : String.fromCharCode(...new TextEncoder().encode(key)));

export const inKeyOrder = (one, other) => (sortKey(one) < sortKey(other) ? -1 : Number(sortKey(one) > sortKey(other)));

export const count = (number) => Math.round(number).toLocaleString("en");

export function plural(number, one, many = `${one}s`) {
  return `${count(number)} ${number === 1 ? one : many}`;
}

export function bytes(number) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let at = 0;
  while (number >= 1024 && at < units.length - 1) {
    number /= 1024;
    at += 1;
  }
  return `${at ? number.toFixed(1) : Math.round(number)} ${units[at]}`;
}

export function duration(seconds) {
  if (seconds < 90) return plural(Math.max(1, Math.round(seconds)), "second");
  if (seconds < 5400) return plural(Math.round(seconds / 60), "minute");
  if (seconds < 129600) return plural(Math.round(seconds / 3600), "hour");
  return plural(Math.round(seconds / 86400), "day");
}

export const milliseconds = (number) => (number < 10 ? number.toFixed(1) : count(number)) + " ms";

export const clock = (unixMs) => new Date(unixMs).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit", hour12: false });

// Twelve hues that differ in light and dark mode; further nodes take them again, half as strong.
const HUES = [214, 36, 158, 340, 268, 190, 16, 88, 300, 236, 54, 128];

export function colour(index) {
  if (index < 0) return "var(--line)";
  const strength = index % (2 * HUES.length) < HUES.length ? 58 : 28;
  return `hsl(${HUES[index % HUES.length]} ${strength}% 52%)`;
}
