// Signs in and out, and knows what the token may do.
//
// A loaded page has one token. Whenever the token changes or ends, the page is loaded again, so that
// no part of it, and no late answer, can keep data of the previous token.

import { token } from "./api.js";
import { askBeforeUnload, mayDiscard, unsavedText } from "./panel.js";
import { $, plain, sortKey } from "./text.js";

const ENDED = "kvstore-session-ended"; // a message from the previous page, which is shown once

export let caller = null; // `name`, `admin`, and the prefixes that it may `write`, in base64

export function showCaller(reported) {
  caller = reported;
  $("sample").hidden = !caller.admin;
  const text = caller.name && `Token: ${caller.name}`;
  if ($("caller").textContent !== text) $("caller").textContent = text;
}

// A node of an earlier release does not report the prefixes, but it still enforces them.
const writable = () => (caller.write ?? [""]).map((prefix) => atob(prefix));

export const mayWrite = (key) => writable().some((prefix) => sortKey({ key }).startsWith(prefix));

export const mayWriteAny = () => writable().length > 0;

function restartWith(text) {
  token.setForNextPage(text);
  if (caller) history.replaceState(null, "", location.pathname); // the address has names of keys
  removeEventListener("beforeunload", askBeforeUnload);
  document.body.hidden = true; // the node may not answer
  location.reload();
}

// Removes the names of keys from a step of the history that a token has made. A link has no `caller`.
const clearStep = () => history.state?.caller && history.replaceState(null, "", location.pathname);

// Shows the form for a token, because the node has refused the page with this error.
export function askForToken(error) {
  if (token.get() || caller) {
    sessionStorage.setItem(ENDED, JSON.stringify({ why: plain(error.message), unsaved: unsavedText() }));
    restartWith("");
  } else {
    clearStep();
    addEventListener("popstate", clearStep);
    $("sign-in").hidden = false;
    $("token").focus();
  }
}

const { why = "", unsaved = "" } = JSON.parse(sessionStorage.getItem(ENDED)) ?? {};
sessionStorage.removeItem(ENDED);
$("sign-in-error").textContent = why;
$("unsaved").hidden = !unsaved;
$("unsaved").control.value = unsaved;
$("session").hidden = !token.get();

$("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  restartWith($("token").value.trim());
});

$("sign-out").addEventListener("click", () => mayDiscard() && restartWith(""));

// Back can bring up a whole page as it was, also one of a previous token.
addEventListener("pageshow", () => token.get() !== token.ofNextPage() && restartWith(token.ofNextPage()));
