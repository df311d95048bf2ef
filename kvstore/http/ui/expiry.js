// Shows when keys expire, and reads the expiry that a user types.

import { duration, element } from "./text.js";

const UNITS = [["seconds", 1], ["minutes", 60], ["hours", 3600], ["days", 86400]];
const TTL_S_MAX = 100 * 365 * 86400;

function timeLeft(expiresAt) {
  const seconds = (Date.parse(expiresAt) - Date.now()) / 1000;
  return seconds <= 0 ? "expired" : `in ${duration(seconds)}`;
}

// Returns an element with the time that is left, which counts down.
export const countdown = (expiresAt) => element("span", { class: "expiry", title: expiresAt }, timeLeft(expiresAt));

setInterval(() => {
  for (const shown of document.querySelectorAll(".expiry")) {
    const text = timeLeft(shown.title);
    if (shown.textContent !== text) shown.textContent = text;
  }
}, 1000);

// Returns the fields for an expiry. They start empty, so that a key only gets one that was typed.
export function expiryFields() {
  const number = element("input", { type: "number", min: 0, step: "any", "aria-label": "Expires in" });
  const unit = element("select", { "aria-label": "Unit" }, UNITS.map(([name, seconds]) => element("option", { value: seconds, selected: seconds === 60 }, name)));
  return {
    number,
    unit,
    // Returns the time to live in seconds. Unless it is required, an empty field gives undefined.
    seconds({ isRequired = false } = {}) {
      if (number.value === "" && !number.validity.badInput && !isRequired) return undefined;
      const seconds = number.valueAsNumber * unit.value;
      if (!(seconds >= 1 && seconds <= TTL_S_MAX)) throw new Error("Enter an expiry between 1 second and 100 years.");
      return seconds.toFixed(3);
    },
  };
}
