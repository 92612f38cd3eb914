// The bar above every page.

import { get, poll } from "./api.js";
import { byId, el, show } from "./dom.js";
import { joined } from "./format.js";
import { button } from "./widgets.js";

const SUMMARY_MS = 5000;
const LINKS = [
  ["/", "Cluster"],
  ["/datasets", "Datasets"],
  ["/projects", "Projects"],
];

/** Fills it, and keeps its summary current until `signal` aborts. */
export function header({ caller, signal }, path, onSignOut) {
  show(
    byId("pages"),
    LINKS.map(([to, name]) => el("a", { href: `#${to}`, "aria-current": to === path && "page" }, name)),
  );
  show(byId("caller"), caller.accounts && [el("span", { class: "soft" }, caller.name), button("Sign out", onSignOut)]);

  async function load() {
    let text = null;
    try {
      text = summary((await get("/api/cluster/nodes")).nodes, await get("/api/cluster/leader"));
    } finally {
      if (!signal.aborted) show(byId("summary"), text);
    }
  }
  poll(load, { signal, problemBox: el("div"), everyMs: SUMMARY_MS }); // the page says what is wrong
}

export function clearHeader() {
  for (const id of ["pages", "summary", "caller"]) show(byId(id));
}

function summary(nodes, { leader, term, self }) {
  const alive = nodes.filter((node) => node.status === "ALIVE");
  const total = (name) => alive.reduce((sum, node) => sum + node[name], 0);
  return joined(
    `${alive.length} of ${nodes.length} nodes alive`,
    leader ? `leader ${leader}` : "electing a leader",
    `term ${term}`,
    `${total("slots_used")} of ${total("slots")} slots used`,
    `served by ${self}`,
  );
}
