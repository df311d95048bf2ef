// Pure functions between a stored text and the text field in which it is edited. Browsers show all
// line ends as LF there, and a byte-order mark not at all. What was not edited must stay as it was,
// so in a text with mixed line ends each carriage return is a visible character.

export const CR = "␍";
export const HEX_BYTES_MAX = 4096;

const withoutMark = (text) => text.replace(/^\uFEFF/, "");

export const hasMixedEnds = (text) => new Set(text.match(/\r\n?|\n/g)).size > 1;

// The text as a text field shows it.
export const forEditing = (stored) => (hasMixedEnds(stored) ? withoutMark(stored).replaceAll("\r", CR) : withoutMark(stored).replace(/\r\n?/g, "\n"));

// The text to store.
export function restored(stored, edited) {
  const mark = stored.startsWith("\uFEFF") ? "\uFEFF" : "";
  return mark + (hasMixedEnds(stored) ? edited.replaceAll(CR, "\r") : edited.replaceAll("\n", /\r\n?/.exec(stored)?.[0] ?? "\n"));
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
    JSON.parse(withoutMark(text));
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
