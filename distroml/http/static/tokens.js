// The tokens that an administrator may see: listing, making and revoking them.

import { get, poll, write } from "./api.js";
import { el, show } from "./dom.js";
import { dateAndTime } from "./format.js";
import { dialog, field, select } from "./forms.js";
import { ALL_PROJECTS, ROLES, may } from "./session.js";
import { button, card, empty, forScreenReaders, pill, table, tabs } from "./widgets.js";

const REFRESH_MS = 5000;
const DAY_S = 86_400;
const LIFETIMES = [
  [1, "in a day"],
  [7, "in 7 days"],
  [30, "in 30 days"],
  [90, "in 90 days"],
  [365, "in a year"],
];

const projectName = (project) => (project === ALL_PROJECTS ? "all projects" : project);

/** `projectNames` returns the projects that there are at the moment. */
export function tokensCard({ caller, signal }, projectNames) {
  if (!caller.accounts)
    return card("Tokens", null, empty("This cluster has no accounts: whoever reaches it may do everything."));
  if (!Object.values(caller.roles).includes("admin")) return null;
  const [controls, problemBox, list] = [el("div", { class: "row" }), el("div"), el("div")];
  let filter = "Active";

  async function load() {
    const { tokens } = await get(`/api/tokens?all=${filter === "All"}`);
    show(
      controls,
      tabs("Which tokens", ["Active", "All"], filter, (name) => {
        filter = name;
        reload();
      }),
      button("New token", () => create(caller, projectNames(), reload)),
    );
    show(list, tokens.length ? tokenTable(tokens, caller, reload) : empty("There are none."));
  }
  const reload = poll(load, { signal, problemBox, everyMs: REFRESH_MS });
  return card("Tokens", controls, problemBox, list);
}

function tokenTable(tokens, caller, reload) {
  const isOwn = (token) => token.token_id === caller.token_id;
  const nameOf = (token) => [
    el("strong", {}, token.name),
    " ",
    isOwn(token) && pill("this session", "go"),
    el("div", { class: "soft mono nowrap" }, token.token_id),
  ];
  const rolesOf = (token) =>
    Object.entries(token.roles).map(([project, role]) => el("div", {}, `${role} in ${projectName(project)}`));
  const actionOf = (token) =>
    token.status === "active"
      ? button("Revoke", () => revoke(token, isOwn(token), reload), {
          class: "danger",
          "aria-label": `Revoke ${token.name}`,
        })
      : pill(token.status);
  const columns = [
    ["Name", nameOf, "text"],
    ["Roles", rolesOf, "text"],
    ["Last used", (token) => (token.last_used_at ? dateAndTime(token.last_used_at) : "never"), "nowrap"],
    ["Expires", (token) => (token.expires_at ? dateAndTime(token.expires_at) : "never"), "nowrap"],
    ["Created", (token) => dateAndTime(token.created_at), "nowrap soft"],
    [forScreenReaders("Actions"), actionOf, "right"],
  ];
  return table("Tokens", columns, tokens, (token) => ({ "data-key": token.token_id }));
}

function create(caller, projects, reload) {
  const allowed = [...projects, ALL_PROJECTS].filter((project) => may(caller, "admin", project));
  const latest = caller.token_id && !may(caller, "admin", ALL_PROJECTS) ? "when your own token does" : "never";
  dialog({
    title: "New token",
    content: [
      field(
        "Name",
        el("input", { name: "name", required: true, autocomplete: "off" }),
        "Who or what will use it. The audit trail shows this name.",
      ),
      field(
        "Project",
        select(
          "project",
          allowed.map((project) => [project, projectName(project)]),
        ),
      ),
      field(
        "Role",
        select(
          "role",
          ROLES.map((role) => [role, role]),
          "submit",
        ),
        "read sees jobs; submit also runs them; admin also makes tokens.",
      ),
      field("Expires", select("days", [...LIFETIMES, ["", latest]], 30)),
    ],
    confirm: "Create token",
    submit: ({ name, project, role, days }) =>
      write("POST", "/api/tokens", {
        name: name.trim(),
        roles: { [project]: role },
        expires_in_s: days ? days * DAY_S : undefined,
      }),
    done(made) {
      showOnce(made);
      reload();
    },
  });
}

function showOnce({ name, token }) {
  const secret = el("textarea", { name: "secret", class: "mono", readonly: true, spellcheck: "false" }, token);
  const outcome = el("span", { class: "soft", role: "status" });

  async function copy() {
    secret.select();
    try {
      await navigator.clipboard.writeText(token);
      show(outcome, "Copied.");
    } catch {
      show(outcome, "Press Ctrl+C or ⌘C to copy it."); // without HTTPS, pages get no clipboard
    }
  }
  dialog({
    title: `Token for ${name}`,
    content: [
      field("Secret", secret, "Copy it now. It is not stored, and cannot be shown again."),
      el("div", { class: "row" }, button("Copy", copy), outcome),
    ],
    confirm: "Done",
    dismiss: null,
  });
  secret.select();
}

function revoke(token, isOwn, reload) {
  dialog({
    title: `Revoke ${token.name}?`,
    content: el(
      "p",
      {},
      "It stops working immediately and permanently. Its jobs keep running.",
      isOwn && " You are signed in with it, and will be signed out.",
    ),
    confirm: "Revoke token",
    danger: true,
    submit: () => write("DELETE", `/api/tokens/${encodeURIComponent(token.token_id)}`),
    done({ unconfirmed_nodes: nodes }) {
      reload();
      if (!nodes.length) return;
      const text = `These nodes have not confirmed it yet, and may accept the token until they catch up: ${nodes.join(", ")}.`;
      dialog({ title: "The token is revoked", content: el("p", {}, text), confirm: "Close", dismiss: null });
    },
  });
}
