// Reads and writes values, so that each keeps its type on its way through the editor or a file.
//
// A type has a `kind`: "text", "JSON" (any other value that a program stores as an object), or "bytes",
// which also have a `contentType`. A key is only written if it still has the `version` that was read,
// or, without a version, if it still does not exist.

import { ask, askJson, bodyOf, entryOf, keyPath, received, token } from "./api.js";
import { decode, unquoted } from "./editing.js";
import { mayWrite } from "./session.js";
import { element, keyText } from "./text.js";

const SHOWN_BYTES_MAX = 262144;
export const OBJECT_BYTES_MAX = 1048576; // of text and JSON

// Only values that are not bytes come in a format that the request can choose.
function kindOf(response, body) {
  if (!/(^|,)\s*accept\s*(,|$)/i.test(response.headers.get("Vary") ?? "")) return "bytes";
  return body[0] === '"'.charCodeAt(0) ? "text" : "JSON";
}

// Returns the slot of a key with its present nodes; undefined if the node does not answer.
export const slotOf = (key) => askJson(`v1/cluster/slots?${new URLSearchParams({ key })}`).then(({ slots }) => slots[0], () => undefined);

// Returns the present version of a key; null if the key does not exist, undefined if that is not known.
export const versionOf = (key) => ask(keyPath(key), { method: "HEAD" }).then(({ headers }) => headers.get("ETag"), ({ status }) => (status === 404 ? null : undefined));

// Returns why this page cannot change a key, and what can; "" if no reason is known. The node checks
// each write anyway.
export async function whyReadOnly(key) {
  if (!mayWrite(key)) return "Your token may not write this key.";
  const { table } = await askJson(`v1/table?${new URLSearchParams({ key })}`).catch(() => ({}));
  if (!table) return "";
  const word = keyText(key) !== key || /^-|[`']/.test(key) ? "KEY" : key.replace(/^.*[^\w:./].*$/, "'$&'"); // for a shell
  const how = key.startsWith(`${table}:`) ? `\`kvstore put ${word} --json\` or \`kvstore delete ${word}\`` : "the table's `build`, `repair` or `drop`";
  return `This key belongs to the table ${keyText(table)}, whose indexes this page cannot update. Use ${how}.`;
}

// Returns the start of a value, with its type, version and slot. `about` is its entry for the list.
export async function read(key) {
  const [placing, checking] = [slotOf(key), whyReadOnly(key)];
  const response = await ask(keyPath(key), { headers: { Range: `bytes=0-${SHOWN_BYTES_MAX - 1}` } }).catch((error) => {
    if (error.status !== 416) throw error;
    return ask(keyPath(key)); // an empty value has no range
  });
  const body = await bodyOf(response);
  // This comes second, so it is only of another version if the value is outdated and cannot be saved.
  const about = await entryOf(key).catch(() => undefined);
  const size = Number(response.headers.get("Content-Range")?.split("/")[1] ?? body.length);
  const isWhole = body.length === size;
  const kind = kindOf(response, body);
  const text = decode(body, isWhole);
  return {
    key, about, body, size, isWhole, kind,
    contentType: about?.type === "bytes" ? "" : response.headers.get("Content-Type"),
    text: kind === "text" ? unquoted(text) : text,
    version: response.headers.get("ETag"),
    expiresAt: response.headers.get("X-KV-Expires-At"),
    slot: await placing,
    readOnly: await checking,
  };
}

// Stores a string or a file as the value's type. Without `ttl`, the expiry stays.
export async function store({ key, version, kind, contentType }, content, ttl) {
  const blob = new Blob([content]); // has no type of its own, which `fetch` would send
  if (kind !== "bytes" && blob.size > OBJECT_BYTES_MAX) throw unfit("It has more than 1 MiB, which only bytes may have.");
  const body = kind === "text" ? JSON.stringify(await textOf(blob)) : blob;
  const type = kind === "bytes" ? contentType : "application/json";
  const headers = { ...(type && { "Content-Type": type }), ...(version ? { "If-Match": version } : { "If-None-Match": "*" }) };
  const query = { ttl: ttl ?? "keep", raw: kind === "bytes" };
  try {
    await ask(keyPath(key, query), { method: "PUT", body, headers });
  } catch (error) {
    if (error.status === 412 && !version) throw new Error("This key already exists. Search for it to change it.");
    if (kind !== "bytes" && error.status === 413) throw unfit("It is too large for text or JSON.");
    if (kind !== "bytes" && error.type === "/problems/bad-value") throw unfit(error.message);
    throw error;
  }
}

// Returns the error for content that cannot be stored as text or JSON.
const unfit = (why) => Object.assign(new Error(why), { isUnfit: true });

async function textOf(blob) {
  const body = await blob.arrayBuffer();
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(body);
  } catch {
    throw unfit("It is not text in UTF-8.");
  }
}

export const expire = ({ key, version }, ttl) => ask(keyPath(key, { ttl }, "/touch"), { method: "POST", headers: { "If-Match": version } });

export const remove = ({ key, version }) => ask(keyPath(key), { method: "DELETE", headers: { "If-Match": version } });

// Saves a value as a file, from which `store` makes the same value.
//
// Bytes may be larger than the memory, so the browser writes them to disk while they arrive. A link does
// this, but cannot carry a token. With a token, the page writes the file itself if the browser allows
// that. Otherwise the value must fit into memory.
export async function download({ key, kind }) {
  const name = key.split("/").at(-1);
  if (kind === "bytes" && !token.get()) {
    element("a", { href: keyPath(key), download: name }).click();
  } else if (kind === "bytes" && window.showSaveFilePicker) {
    const file = await window.showSaveFilePicker({ suggestedName: name });
    await received((await ask(keyPath(key))).body.pipeTo(await file.createWritable()));
  } else {
    const url = URL.createObjectURL(await fileOf(await ask(keyPath(key))));
    element("a", { href: url, download: name }).click();
    setTimeout(() => URL.revokeObjectURL(url), 60000);
  }
}

async function fileOf(response) {
  const blob = await received(response.blob());
  const start = new Uint8Array(await blob.slice(0, 1).arrayBuffer());
  return kindOf(response, start) === "text" ? new Blob([JSON.parse(await blob.text())], { type: "text/plain" }) : blob;
}
