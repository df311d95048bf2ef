// Renders a streamed answer as Markdown, with its reasoning in a collapsed section.

import markdownit from "./markdown-it.min.js";

// A model's output is untrusted. So HTML is escaped, markdown-it refuses links to scripts, and
// images are disabled: their URLs could leak the conversation.
const markdown = markdownit({ html: false, breaks: true }).disable("image");

function render(element, text) {
  element.innerHTML = markdown.render(text);
  for (const link of element.querySelectorAll("a")) {
    Object.assign(link, { target: "_blank", rel: "noopener noreferrer" });
  }
}

export class AnswerView {
  #content = "";
  #reasoning = "";
  #note = "";
  #frame = 0;

  constructor(article) {
    this.article = article;
    article.innerHTML =
      "<details hidden><summary>Reasoning</summary><div></div></details><div></div><p class=note></p>";
  }

  add(delta) {
    this.#content += delta.content ?? "";
    this.#reasoning += delta.reasoning_content ?? delta.reasoning ?? "";
    this.#frame ||= requestAnimationFrame(() => this.#draw());
  }

  // Shows a line below the answer, such as what the page is waiting for. It draws at once, so that
  // no text arrives later and pushes the line, or an error after it, out of view.
  note(text) {
    this.#note = text;
    this.#draw();
  }

  // An engine without a parser for reasoning leaves it in the text, between <think> and </think>.
  parts() {
    const [all = "", thought = ""] = /^\s*<think>(.*?)(?:<\/think>\s*|$)/s.exec(this.#content) ?? [];
    return { text: this.#content.slice(all.length), reasoning: (this.#reasoning + thought).trim() };
  }

  #draw() {
    cancelAnimationFrame(this.#frame);
    this.#frame = 0;
    const pane = document.getElementById("messages");
    const isAtEnd = pane.scrollHeight - pane.scrollTop - pane.clientHeight < 2;
    const { text, reasoning } = this.parts();
    const [details, body, note] = this.article.children;
    details.hidden = !reasoning;
    render(details.lastChild, reasoning);
    render(body, text);
    note.textContent = this.#note;
    if (isAtEnd) pane.scrollTop = pane.scrollHeight;
  }
}
