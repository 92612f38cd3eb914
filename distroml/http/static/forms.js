// Forms, and the dialogs that hold them.

import { messageOf } from "./api.js";
import { byId, el, show } from "./dom.js";
import { button, problem } from "./widgets.js";

/** A control, which needs a name, with its label and a hint. */
export function field(label, control, hint) {
  control.id = `field-${control.name}`;
  if (hint) control.setAttribute("aria-describedby", `${control.id}-hint`);
  return el(
    "div",
    { class: "field" },
    el("label", { for: control.id }, label),
    control,
    hint && el("div", { id: `${control.id}-hint`, class: "small soft" }, hint),
  );
}

/** Each option is [value, text]. */
export function select(name, options, chosen) {
  return el(
    "select",
    { name },
    options.map(([value, text]) => el("option", { value, selected: value === chosen }, text)),
  );
}

/** Hands its values to `submit`, one call at a time. A refusal is shown in it, and what was typed stays. */
export function form(content, buttons, submit) {
  const problemBox = el("div");
  const made = el("form", { class: "stack" }, content, problemBox, el("div", { class: "row end" }, buttons));
  made.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (made.hasAttribute("aria-busy")) return;
    made.setAttribute("aria-busy", true);
    show(problemBox);
    try {
      await submit(Object.fromEntries(new FormData(made)));
    } catch (error) {
      show(problemBox, problem(messageOf(error)));
    } finally {
      made.removeAttribute("aria-busy");
    }
  });
  return made;
}

/**
 * A form in front of the page. Once `submit` has succeeded it closes, and `done` gets the result.
 * It leaves nothing in the document, and goes with its page.
 */
export function dialog({ title, content, confirm, dismiss = "Cancel", danger = false, submit, done }) {
  const made = el("dialog", { "aria-label": title });
  const buttons = [
    dismiss && button(dismiss, () => made.close()),
    el("button", { class: danger ? "danger" : "primary" }, confirm),
  ];
  made.append(
    form([el("h2", {}, title), content], buttons, async (values) => {
      const result = await submit?.(values);
      made.close();
      done?.(result);
    }),
  );
  made.addEventListener("close", () => made.remove());
  byId("main").append(made);
  made.showModal();
}
