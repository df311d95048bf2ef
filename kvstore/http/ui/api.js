// Talks to the node that served this page. The token stays in this tab's session storage and goes
// into a header, never into an address.

const STORE = "kvstore-token";
const STALL_MS = 15000;

// A request that has failed, with a message for the user. `status` is 0 if there was no answer.
class Failure extends Error {
  constructor(message, status = 0, type = "") {
    super(message);
    Object.assign(this, { status, type });
  }
}

const UNREACHABLE = "The node that serves this page cannot be reached.";
const UNCONFIRMED = "The change may or may not have been made. Open the key again to see its value.";

// For these problems, the node's own text is meant for programs.
const MESSAGES = {
  "/problems/condition-failed": "Somebody else has changed or deleted this key in the meantime. Copy your text, then open the key again.",
  "/problems/not-found": "This key does not exist.",
  "/problems/outcome-unknown": `The cluster did not answer in time. ${UNCONFIRMED}`,
};

const stored = () => sessionStorage.getItem(STORE) ?? "";
const own = stored(); // a loaded page never uses another token; see session.js

export const token = {
  get: () => own,
  ofNextPage: stored,
  setForNextPage: (text) => (text ? sessionStorage.setItem(STORE, text) : sessionStorage.removeItem(STORE)),
};

export async function ask(path, options = {}) {
  const headers = new Headers(options.headers);
  if (token.get()) headers.set("Authorization", `Bearer ${token.get()}`);
  const noAnswer = options.method ? `${UNREACHABLE} ${UNCONFIRMED}` : UNREACHABLE;
  const response = await received(fetch(path, { ...options, headers, cache: "no-store" }), noAnswer);
  if (response.ok) return response;
  const { type, detail } = await response.json().catch(() => ({}));
  if (!detail) throw new Failure(`${noAnswer} (A proxy answered with status ${response.status}.)`, response.status);
  throw new Failure(MESSAGES[type] ?? sentenceOf(detail, response.status), response.status, type);
}

function sentenceOf(detail, status) {
  const start = [429, 503].includes(status) ? "The cluster cannot do this now: " : "";
  return `${start}${detail.replace(/\.$/, "")}.`.replace(/^not /, "This is not ").replace(/^the /, "The ");
}

// Waits for a step of a request. If the network fails, browsers only say "Failed to fetch" or the like.
export const received = (step, message = UNREACHABLE) => step.catch((error) => {
  throw error instanceof TypeError ? new Failure(message) : error;
});

export const askJson = async (path, options) => received((await ask(path, options)).json());

export const bodyOf = async (response) => new Uint8Array(await received(response.arrayBuffer()));

// The address of a key, or of what lies below it. Browsers take "." and ".." in a path for folders.
export function keyPath(key, query = {}, below = "") {
  const isDots = key === "." || key === "..";
  const parameters = String(new URLSearchParams(isDots ? { ...query, key } : query));
  return `v1/kv/${isDots ? "" : encodeURIComponent(key)}${below}${parameters && `?${parameters}`}`;
}

// Returns a page of a listing. During an outage the node waits for stopped slots for most of the
// timeout, so the first attempt has a short one.
export function pageOf(query) {
  const path = `v1/kv?${new URLSearchParams({ ...query, skip_stopped: 1 })}`;
  return askJson(`${path}&timeout=2`).catch(() => askJson(path));
}

// Returns a sorted page of keys with type, size and preview.
export const entriesOf = (query) => pageOf({ ...query, ordered: 1, values: "about" });

// The entry of one key as a list has it; undefined if there is no such key.
export async function entryOf(key) {
  return (await entriesOf({ prefix: key, limit: 1 })).entries.find((entry) => entry.key === key);
}

// Reads a stream of server-sent events until it ends or stalls, or `stream` aborts it. `EventSource`
// cannot send the token.
export async function follow(path, stream, onMessage) {
  const watchdog = () => setTimeout(() => stream.abort(), STALL_MS);
  let timer = watchdog();
  try {
    const response = await ask(path, { signal: stream.signal, headers: { Accept: "text/event-stream" } });
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (let piece = await reader.read(); !piece.done; piece = await reader.read()) {
      clearTimeout(timer);
      timer = watchdog();
      const parts = (rest + piece.value).split("\n\n");
      rest = parts.pop();
      for (const part of parts) {
        const data = part.split("\n").filter((line) => line.startsWith("data:"));
        if (data.length) onMessage(JSON.parse(data.map((line) => line.slice(5)).join("\n")));
      }
    }
  } finally {
    clearTimeout(timer);
    stream.abort();
  }
}
