// Pure functions between a stored text and the text field in which it is edited. Browsers show all
// line ends as LF there, and a byte-order mark not at all. What was not edited must stay as it was.

const BOM = "\uFEFF";
const EDITS_MAX = 1000; // the time to align lines grows with the square of this
export const HEX_BYTES_MAX = 4096;

// The text as a text field shows it.
export const forEditing = (stored) => stored.replace(/^\uFEFF/, "").replace(/\r\n?/g, "\n");

// The text to store. Each line keeps its end, also if it was changed. A new line ends like the one before it.
export function restored(stored, edited) {
  const mark = stored.startsWith(BOM) ? BOM : "";
  const ends = stored.match(/\r\n?|\n/g) ?? ["\n"];
  if (new Set(ends).size === 1) return mark + edited.replaceAll("\n", ends[0]);
  const lines = edited.split("\n");
  const origins = originsOf(forEditing(stored).split("\n"), lines);
  let end = "";
  return mark + lines.map((line, at) => {
    const own = ends[Math.max(0, Math.min(origins[at], ends.length - 1))];
    end = end === "\r" && line === "" && own === "\n" ? "\r\n" : own; // or the two ends would be read as one
    return at < lines.length - 1 ? line + end : line;
  }).join("");
}

// Returns for each line `after` an edit the number of the line `before` that it is, replaces or follows.
//
// This is Ukkonen's algorithm for the edit distance. A path has aligned `y` lines after the edit with
// `y + shift` lines before it. Each round allows one more edit, and keeps the longest path of each shift.
function originsOf(before, after) {
  let paths = new Map([[0, { y: -1 }]]);
  for (let edits = 0; edits <= EDITS_MAX; edits += 1) {
    const longer = new Map();
    for (let shift = -Math.min(edits, after.length); shift <= Math.min(edits, before.length); shift += 1) {
      const path = { shift, y: -1 };
      for (const [from, step] of [[paths.get(shift), 1], [paths.get(shift + 1), 1], [paths.get(shift - 1), 0]]) { // changed, added, removed
        const y = from?.y + step;
        if (y > path.y && y <= after.length && y + shift <= before.length) Object.assign(path, { y, from });
      }
      if (!path.from) continue;
      while (path.y < after.length && after[path.y] === before[path.y + shift]) path.y += 1;
      if (path.y === after.length && path.y + shift === before.length) return originsOn(path);
      longer.set(shift, path);
    }
    paths = longer;
  }
  throw new Error(`This text has mixed line ends. To keep them, change at most ${EDITS_MAX} lines at a time, or replace it with a file.`);
}

function originsOn(end) {
  const origins = new Array(end.y);
  for (let path = end; path.from; path = path.from) {
    for (let y = Math.max(path.from.y, 0); y < path.y; y += 1) origins[y] = y + path.shift;
  }
  return origins;
}

// Indents JSON, or the start of it. Only white space changes: `JSON.stringify` would write 10.0 as 10.
export function pretty(json) {
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(depth)}`;
  return json.replace(/"(?:[^"\\]|\\.)*"?|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") depth += 1;
    else if (token === "}" || token === "]") depth = Math.max(depth - 1, 0);
    if (["{", "[", ","].includes(token)) return token + newLine();
    if (["}", "]"].includes(token)) return newLine() + token;
    return token === ":" ? ": " : token.startsWith('"') ? token : token.replace(/\s/g, "");
  });
}

// The text in a JSON string, which may be cut off anywhere.
export const unquoted = (json) => JSON.parse(`${/^"(?:[^"\\]+|\\u[0-9a-f]{4}|\\[^u])*/.exec(json)[0]}"`);

export function isJson(text) {
  try {
    JSON.parse(forEditing(text));
    return true;
  } catch {
    return false;
  }
}

// Whether a text is an object or a list in JSON.
export const looksLikeJson = (text) => /^\s*[{[]/.test(text) && isJson(text);

// The text of some bytes; null if they are not text. The start of a value may end within a character.
export function decode(body, isWhole) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(body, { stream: !isWhole });
    return /[\u0000-\u0008\u000e-\u001f]/.test(text) ? null : text;
  } catch {
    return null;
  }
}

export function hex(body) {
  const lines = [];
  for (let at = 0; at < Math.min(body.length, HEX_BYTES_MAX); at += 16) {
    const row = [...body.subarray(at, at + 16)];
    const codes = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ").padEnd(48);
    const text = row.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : "·")).join("");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${codes} ${text}`);
  }
  if (body.length > HEX_BYTES_MAX) lines.push("…");
  return lines.join("\n");
}
