// The panel beside the list, which shows one view at a time: a value, a new key, or a message.
//
// A request belongs to the view that sent it, and its answer changes only that view. So a late answer
// never replaces what the user has opened since. Input is never dropped without a question: whatever
// removes a field calls `mayDiscard` first.

import { $, element, keyName, press, withCode } from "./text.js";

export const panel = $("value");

const unconfirmed = new Set(); // views whose change is on its way, or has failed out of sight

// Returns a view. `key` is null unless it shows a stored key. Its `messages` stand above its `content`.
export function newView(key, head, content = null) {
  const status = element("p", { role: "status" });
  const alert = element("p", { class: "problem", role: "alert" });
  const messages = element("div", { class: "messages" }, status, alert);
  return element("div", { tabIndex: -1, key, status, alert, messages }, head, messages, content);
}

export const isShown = (view) => view.parentNode === panel;

// Shows a view, and returns it. If the focus was in the view before it, the first action gets it.
export function showView(view) {
  const hadFocus = panel.firstChild?.contains(document.activeElement);
  panel.replaceChildren(view);
  if (hadFocus) (view.querySelector(".actions button") ?? view).focus();
  return view;
}

// Replaces the messages of a view. Call this once the panel is in its place, because it scrolls there.
export function showMessages(view, status, alert = []) {
  view.status.replaceChildren(...status);
  view.alert.replaceChildren(...alert);
  view.messages.scrollIntoView({ block: "nearest" });
}

export const showError = (view, text) => showMessages(view, [], withCode(text));

const fieldsOf = (part) => [...part.querySelectorAll("textarea, input:not([type=file])")];
const hasInput = (part) => fieldsOf(part).some((field) => field.value !== field.defaultValue);

// Asks whether the input in a part of the panel may be lost. Input that is being saved is not at risk.
export function mayDiscard(part = panel) {
  return !hasInput(part) || Boolean(panel.querySelector(".busy")) || confirm("Discard your unsaved changes?");
}

// The texts of all editors that would be lost with the page.
export function unsavedText() {
  const areas = new Set([panel, ...unconfirmed].flatMap((part) => [...part.querySelectorAll("textarea")]));
  return [...areas].filter((area) => area.value !== area.defaultValue).map((area) => area.value).join("\n\n");
}

// Whether the panel shows a key, and the user has not begun to change it.
export const isOnlyReading = (key) => panel.firstChild?.key === key && !fieldsOf(panel).length && !panel.querySelector(".busy");

export function askBeforeUnload(event) {
  if (unconfirmed.size || hasInput(panel)) event.preventDefault();
}

addEventListener("beforeunload", askBeforeUnload);

// A busy view takes no input. Its buttons are not disabled, because they would lose the focus.
function setBusy(view, isBusy) {
  view.classList.toggle("busy", isBusy);
  for (const field of fieldsOf(view)) field.readOnly = isBusy;
}

// The result of the last change says nothing about what the user does next.
panel.addEventListener("click", (event) => {
  if (event.target.closest(".busy button")) {
    event.preventDefault();
    event.stopPropagation();
  } else if (event.target.closest("button")) {
    panel.firstChild.status.replaceChildren();
  }
}, { capture: true });

// A held Enter repeats only in the text area where it began, and not wherever the focus goes next.
let pressedIn = null;
addEventListener("keydown", (event) => {
  if (!event.repeat) pressedIn = event.target.closest("textarea");
  else if (event.key === "Enter" && event.target !== pressedIn) event.preventDefault();
}, { capture: true });

// Runs `write`, which changes `key`, and returns whether it succeeded. After a success the view stays
// busy, and the caller replaces it. If the user has left the view by the time of a failure, a notice
// offers to bring it back with its input, by `restore`.
export async function runChange(view, { key, progress, restore }, write) {
  setBusy(view, true);
  showMessages(view, [progress]);
  unconfirmed.add(view);
  try {
    await write();
    unconfirmed.delete(view);
    return true;
  } catch (error) {
    setBusy(view, false);
    showError(view, error.message);
    if (isShown(view)) unconfirmed.delete(view);
    else $("failed").append(noticeOf(view, key, error, restore));
    return false;
  }
}

function noticeOf(view, key, error, restore) {
  const dismiss = () => {
    unconfirmed.delete(view);
    notice.remove();
    $("data").focus();
  };
  const showAgain = () => {
    if (!mayDiscard()) return;
    dismiss();
    restore(showView(view));
  };
  const notice = element("p", { class: "problem" }, "Your change of ", keyName(key), " has failed. ", withCode(error.message), " ",
    press("Show it", showAgain), " ", press("Dismiss", dismiss));
  return notice;
}
