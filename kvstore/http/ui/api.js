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

// Returns a page of a listing. During an outage the node waits for stopped slots for most of the
// timeout, so the first attempt has a short one.
export async function pageOf(query) {
  const path = `v1/kv?${new URLSearchParams({ ...query, skip_stopped: 1 })}`;
  return (await ask(`${path}&timeout=2`).catch(() => ask(path))).json();
}

// Returns a sorted page of keys with type, size and preview.
export const entriesOf = (query) => pageOf({ ...query, ordered: 1, values: "about" });

// The entry of one key as a list has it; undefined if there is no such key.
export async function entryOf(key) {
  return (await entriesOf({ prefix: key, limit: 1 })).entries.find((entry) => entry.key === key);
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
