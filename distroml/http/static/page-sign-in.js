// Stands in for every page until there is a session. The address stays, so a link leads to its page afterwards.

import { el } from "./dom.js";
import { field, form } from "./forms.js";
import { signIn } from "./session.js";
import { setTitle } from "./widgets.js";

export function signInPage(root, notice, done) {
  const input = el("input", { name: "token", type: "password", required: true, autocomplete: "off" });
  const content = [
    el("h1", {}, "Sign in"),
    notice && el("p", { class: "notice", role: "status" }, notice),
    field(
      "Token",
      input,
      "The one that you use with 'distroml login'. An administrator of your project can make you one.",
    ),
  ];

  async function submit({ token }) {
    await signIn(token.trim());
    done();
  }
  setTitle("Sign in");
  root.append(
    el("div", { class: "card sign-in" }, form(content, el("button", { class: "primary" }, "Sign in"), submit)),
  );
  input.focus();
}
