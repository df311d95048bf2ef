// A chat with a model, over the same interface that programs use.

import { AnswerView } from "./answer.js";

const find = (id) => document.getElementById(id);
const [model, key, text, send, stop, pane] = ["model", "key", "text", "send", "stop", "messages"].map(find);

const CONNECTION_LOST = "The connection to the gateway failed. Check that it runs, and ask again.";
const INVALID_KEY = "This key is not valid. Enter one of the store's access tokens above.";
const NO_MODEL = "No model is served yet. Start `kvstore models serve`, and then ask.";
// The gateway does not tell a key whether there are models that it may not use.
const NO_MODEL_FOR_KEY =
  "This key may not use any model that is being served. Enter another key above, " +
  "or ask an administrator whether your model is running and your key may read it.";
const TOKEN_LIMIT = "The answer was cut off at the token limit. If the conversation is long, start a new chat.";

let apiKey = sessionStorage.getItem("key") ?? ""; // not key.value, which may be half typed
let messages = []; // the questions that got an answer, and their answers
let running = null; // the AbortController of the answer that is being streamed
let listing = null; // the AbortController of the request for the key's models

function connectionLost() {
  throw new Error(CONNECTION_LOST);
}

async function request(path, options) {
  if (/[^ -~]/.test(apiKey)) throw new Error(INVALID_KEY); // it cannot be sent in a header
  const headers = { "Content-Type": "application/json" };
  if (apiKey) headers.Authorization = `Bearer ${apiKey}`;
  const response = await fetch(`v1/${path}`, { ...options, headers }).catch(connectionLost);
  if (response.ok) return response;
  if (response.status === 401) {
    find("key-field").hidden = false;
    throw Object.assign(new Error(apiKey ? INVALID_KEY : "Enter your API key above."), { status: 401 });
  }
  const body = await response.json().catch(() => null);
  const message = body?.error?.message ?? `${response.status} ${response.statusText}`;
  throw Object.assign(new Error(message), { status: response.status });
}

function show(kind, content = "") {
  const article = document.createElement("article");
  article.className = kind;
  article.append(content);
  pane.append(article);
  pane.scrollTop = pane.scrollHeight;
  return article;
}

async function* events(response) {
  let rest = "";
  const pieces = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (;;) {
    const piece = await pieces.read().catch(connectionLost);
    if (piece.done) connectionLost(); // a whole answer ends with [DONE]
    const lines = (rest + piece.value).split("\n");
    rest = lines.pop();
    for (const line of lines) {
      if (/^data: *\[DONE\]/.test(line)) return;
      if (/^data: *\{/.test(line)) yield JSON.parse(line.slice(5));
    }
  }
}

// Updates the menu of models, and returns those that are served. The chosen one stays in any case.
async function servedModels(signal) {
  const { data } = await (await request("models", { signal })).json();
  const names = data.map(({ id }) => id);
  for (const option of [...model.options]) if (!option.selected && !names.includes(option.value)) option.remove();
  for (const name of names) if (![...model.options].some(({ value }) => value === name)) model.add(new Option(name));
  return names;
}

async function offerModels(signal) {
  const names = await servedModels(signal);
  if (!names.length) throw new Error(apiKey ? NO_MODEL_FOR_KEY : NO_MODEL);
}

// Sends a conversation. The response arrives with the first token; until then, a note says why.
async function begin(conversation, view, signal) {
  if (!model.value) await offerModels(signal);
  const name = model.value;
  const waiting = `Waiting for a replica of "${name}" to answer…`;
  const absent = `No replica serves "${name}" now. Waiting for one to start…`;
  let isWaiting = true;
  async function updateNote() {
    const names = await servedModels(signal).catch(() => [name]);
    if (!isWaiting) return;
    view.note(names.includes(name) ? waiting : absent);
    setTimeout(updateNote, 1000);
  }
  view.note(waiting);
  updateNote();
  try {
    const body = JSON.stringify({ model: name, messages: conversation, stream: true });
    return await request("chat/completions", { method: "POST", body, signal });
  } finally {
    isWaiting = false;
    view.note("");
  }
}

async function answer(question, signal) {
  const chat = messages; // a new chat may begin meanwhile
  const view = new AnswerView(show("assistant"));
  try {
    const response = await begin([...chat, question], view, signal);
    let reason = "stop";
    for await (const { error, choices } of events(response)) {
      if (error) throw new Error(error.message ?? error);
      view.add(choices?.[0]?.delta ?? {});
      reason = choices?.[0]?.finish_reason || reason;
    }
    const notes = [];
    if (!view.parts().text.trim()) notes.push("The answer is empty.");
    if (reason === "length") notes.push(TOKEN_LIMIT);
    else if (reason !== "stop") notes.push(`The engine ended the answer with the reason "${reason}".`);
    view.note([...notes, `revision ${response.headers.get("X-Revision")}`].join("\n"));
  } catch (error) {
    if (signal.aborted) view.note("You stopped the answer.");
    else showFailure(error, view);
    if (error.status === 401) text.value ||= question.content; // entering a key clears the pane
  }
  const content = view.parts().text;
  if (content.trim()) chat.push(question, { role: "assistant", content });
}

function showFailure(error, view) {
  const { text: content, reasoning } = view.parts();
  const lines = [error.message];
  if (content || reasoning) view.note("The answer is incomplete.");
  else view.article.remove();
  // Engines have no common error code for a full context.
  if (error.status === 400 && messages.length) {
    lines.push("This question is left out of the conversation. If short questions fail too, start a new chat.");
  }
  show("error", lines.join("\n"));
}

find("ask").addEventListener("submit", async (event) => {
  event.preventDefault();
  if (running) return;
  const question = { role: "user", content: text.value };
  show("user", text.value);
  text.value = "";
  text.focus();
  send.hidden = !(stop.hidden = false);
  running = new AbortController();
  await answer(question, running.signal);
  running = null;
  send.hidden = !(stop.hidden = true);
});

text.addEventListener("keydown", (event) => {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  event.preventDefault();
  find("ask").requestSubmit();
});

stop.addEventListener("click", () => {
  running?.abort();
  text.focus();
});

function newChat() {
  running?.abort();
  messages = [];
  pane.replaceChildren();
}

find("new").addEventListener("click", newChat);

model.addEventListener("focus", () => servedModels(listing.signal).catch(() => {})); // a question shows the error

// Nothing that belongs to the previous key stays: its conversation, its models or its requests.
function useKey() {
  newChat();
  model.replaceChildren();
  listing?.abort();
  const { signal } = (listing = new AbortController());
  offerModels(signal).catch((error) => signal.aborted || show("error", error.message));
}

key.addEventListener("change", () => {
  apiKey = key.value.trim();
  sessionStorage.setItem("key", apiKey);
  useKey();
});

key.value = apiKey;
find("key-field").hidden = !apiKey;
useKey();
