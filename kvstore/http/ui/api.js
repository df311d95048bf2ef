// Talks to the node that served this page. The token stays in this tab's session storage and goes
// into a header, never into an address.

const STORE = "kvstore-token";

export class Refused extends Error {
  constructor(status, detail) {
    super(detail);
    this.status = status;
  }
}

export const token = {
  get: () => sessionStorage.getItem(STORE) ?? "",
  set: (text) => sessionStorage.setItem(STORE, text),
  forget: () => sessionStorage.removeItem(STORE),
};

export async function ask(path, options = {}) {
  const headers = new Headers(options.headers);
  if (token.get()) headers.set("Authorization", `Bearer ${token.get()}`);
  const response = await fetch(path, { ...options, headers, cache: "no-store" });
  if (!response.ok) throw new Refused(response.status, await explain(response));
  return response;
}

async function explain(response) {
  try {
    const problem = await response.json();
    return problem.detail ?? problem.title;
  } catch {
    return `${response.status} ${response.statusText}`;
  }
}

// The address of a key, or of what lies below it. Browsers take "." and ".." in a path for folders.
export function keyPath(key, query = {}, below = "") {
  const isDots = key === "." || key === "..";
  const parameters = String(new URLSearchParams(isDots ? { ...query, key } : query));
  return `v1/kv/${isDots ? "" : encodeURIComponent(key)}${below}${parameters && `?${parameters}`}`;
}

// Lists keys with type, size and preview until there are enough. A page may have none and still have
// a next one. During an outage some slots do not answer: the others come soon, and are waited for
// only if there are none.
export async function entriesOf(query, isEnough) {
  const entries = [];
  let skipped = 0;
  for (;;) {
    const path = `v1/kv?${new URLSearchParams({ ...query, values: "about" })}`;
    const page = await (await ask(`${path}&timeout=0.5`).catch(() => ask(path))).json();
    entries.push(...page.entries);
    skipped += page.slots_skipped ?? 0;
    if (!page.next || isEnough(entries)) return { entries, next: page.next, skipped };
    query = { ...query, cursor: page.next };
  }
}

// The entry of one key as a list has it; undefined if there is no such key.
export async function entryOf(key) {
  const isIt = (entry) => entry.key === key;
  return (await entriesOf({ prefix: key, limit: 1000 }, (found) => found.some(isIt))).entries.find(isIt);
}

// Reads a stream of server-sent events until it ends. `EventSource` cannot send the token.
export async function follow(path, signal, onMessage) {
  const response = await ask(path, { signal, headers: { Accept: "text/event-stream" } });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    const parts = (rest + value).split("\n\n");
    rest = parts.pop();
    for (const part of parts) {
      const data = part.split("\n").filter((line) => line.startsWith("data:"));
      if (data.length) onMessage(JSON.parse(data.map((line) => line.slice(5)).join("\n")));
    }
  }
}
