// Pure functions that say what a change would break for the programs that read a value.

const TAGS = { $bytes: "bytes", $datetime: "a time", $float: "a number with a fraction", $ext: "a MessagePack extension", $map: "an object" };
const BINARY = ["a NumPy array", TAGS.$ext];
const SCALARS = { string: "text", boolean: "true or false" };

// Returns the `type` and `content` of each part of a JSON text by its path; null if it is not JSON.
function partsOf(json) {
  const parts = new Map();
  const visit = (content, path) => {
    const type = typeOf(content);
    parts.set(path, { type, content });
    if (type === "a list") content.forEach((item, at) => visit(item, `${path}[${at}]`));
    if (type === "an object") for (const [name, item] of Object.entries(content)) visit(item, path ? `${path}.${name}` : name);
  };
  try {
    visit(JSON.parse(json.replace(/^\uFEFF/, ""), (_, part, { source } = {}) => (/^-?\d+$/.test(source) ? BigInt(source) : part)), "");
  } catch {
    return null;
  }
  return parts;
}

function typeOf(part) {
  if (part === null) return "null";
  if (typeof part === "bigint") return "an integer";
  if (typeof part !== "object") return SCALARS[typeof part] ?? TAGS.$float;
  if (Array.isArray(part)) return "a list";
  const names = String(Object.keys(part).sort());
  if (names === "data,dtype,shape" && part.data?.$bytes !== undefined) return BINARY[0];
  return Object.hasOwn(TAGS, names) ? TAGS[names] : "an object";
}

const nameOf = (path) => path || "the value";
const textOf = (content) => JSON.stringify(content, (_, part) => (typeof part === "bigint" ? `${part}n` : part));

// Whether a text field can hold the value. A PDF may look like text, but it counts its own bytes.
export function isEditable({ text, isWhole, kind, contentType }) {
  if (text === null || !isWhole) return false;
  return kind === "JSON" ? !BINARY.includes(partsOf(text)?.get("").type) : !/^application\/pdf/i.test(contentType);
}

// Says how a new text would damage the value; undefined if it would not. A binary part may be moved
// or removed, but each one that remains must be unchanged.
export function damageBy({ text, kind, contentType }, edited) {
  const charset = /charset="?(?!"|utf-?8)([\w-]+)/i.exec(contentType)?.[1];
  if (kind === "bytes" && charset && /[^\0-\x7f]/.test(edited) && edited !== text) return `This value has the encoding ${charset}, in which this page can write only ASCII.`;
  const after = kind === "JSON" && partsOf(edited);
  if (!after) return undefined;
  const before = (...types) => [...partsOf(text)?.values() ?? []].filter(({ type }) => types.includes(type)).map(({ content }) => content);
  const intact = new Set(before(...BINARY, TAGS.$bytes).map(textOf));
  const data = new Set(before(BINARY[0]).map((array) => array.data.$bytes)); // finds an array whose fields were renamed
  const [path, part] = [...after].find(([, { type, content }]) => (BINARY.includes(type) || data.has(content?.$bytes)) && !intact.has(textOf(content))) ?? [];
  return part && `This changes ${nameOf(path)}, ${part.type}, which could become unreadable.`;
}

// Says which part of the value a new text would give another type; undefined if none. Programs
// expect null beside any type, and an integer in place of any number.
export function typeChangeBy({ text, kind }, edited) {
  const after = kind === "JSON" && partsOf(edited);
  let resized = null; // how the paths begin in a list whose items may have moved
  for (const [path, { type: from, content }] of (after && partsOf(text)) || []) {
    if (!after.has(path) || (resized && path.startsWith(resized))) continue;
    const { type: to, content: now } = after.get(path);
    if (from === "a list" && now?.length !== content.length) resized = `${path}[`;
    const isExpected = from === to || [from, to].includes("null") || (from === TAGS.$float && to === "an integer");
    if (!isExpected) return `This changes ${nameOf(path)} from ${from} to ${to}, which programs may fail to read.`;
  }
  return undefined;
}
