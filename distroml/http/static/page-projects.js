// The caller's projects with what they use of their quotas, and below them the tokens.

import { get, poll, write } from "./api.js";
import { el, show } from "./dom.js";
import { bytes, count, joined, plural } from "./format.js";
import { dialog, field } from "./forms.js";
import { ALL_PROJECTS, ROLES, may } from "./session.js";
import { tokensCard } from "./tokens.js";
import { button, card, empty, note, setTitle, spacer } from "./widgets.js";

const REFRESH_MS = 5000;
const MAX_LIMIT = 1e9;
/** In forms, a limit is typed in multiples of its `unit`. */
const LIMITS = [
  { name: "slots", label: "Slots" },
  { name: "gpus", label: "GPUs" },
  { name: "running_jobs", label: "Running jobs" },
  { name: "stored_bytes", label: "Storage", format: bytes, unit: 2 ** 30, unitName: "GiB" },
];

export function projectsPage({ root, signal, caller }) {
  const [problemBox, list] = [el("div"), el("div", { class: "stack" })];
  const isAdmin = may(caller, "admin", ALL_PROJECTS);
  let projects, tokens;
  setTitle("Projects");
  root.append(
    el(
      "div",
      { class: "row" },
      el("h1", {}, "Projects"),
      spacer(),
      isAdmin && button("New project", () => create(reload)),
    ),
    problemBox,
    list,
  );

  function projectCard(project) {
    const { name, description, usage } = project;
    const role = ROLES.findLast((one) => may(caller, one, name));
    const controls = [
      note(
        joined(
          caller.accounts && `your role: ${role}`,
          usage.queued_jobs && `${count(usage.queued_jobs)} queued`,
          usage.paused_jobs && `${count(usage.paused_jobs)} paused`,
        ),
      ),
      el("a", { href: `#/?project=${name}`, class: "small accent" }, plural(usage.jobs, "job")),
      isAdmin && button("Edit quota", () => edit(project, reload), { "aria-label": `Edit quota of ${name}` }),
    ];
    return card(
      name,
      controls,
      description && el("p", { class: "pad soft" }, description),
      el(
        "dl",
        { class: "tiles quota num" },
        LIMITS.map((limit) => gauge(project, limit)),
      ),
    );
  }

  async function load() {
    ({ projects } = await get("/api/projects"));
    if (signal.aborted) return;
    show(list, projects.length ? projects.map(projectCard) : empty("You are in no project yet."));
    tokens ??= root.appendChild(
      el(
        "div",
        {},
        tokensCard({ caller, signal }, () => projects.map(({ name }) => name)),
      ),
    );
  }
  const reload = poll(load, { signal, problemBox, everyMs: REFRESH_MS });
}

function gauge({ usage, quota }, { name, label, format = count }) {
  const [used, most] = [usage[name], quota[name]];
  const tone = used > most ? "bad" : used === most && "warn";
  return el(
    "div",
    {},
    el("dt", {}, label),
    el(
      "dd",
      {},
      format(used),
      el("span", { class: "more" }, most === null ? " · no limit" : ` of ${format(most)}`),
      most !== null && el("progress", { class: tone, value: most ? used / most : 1, "aria-label": `${label} used` }),
    ),
  );
}

const inputValue = (quota, { name, unit = 1 }) =>
  Number.isFinite(quota[name]) ? String(Number((quota[name] / unit).toFixed(3))) : "";

function quotaFields(quota) {
  return LIMITS.map((limit) => {
    const { name, label, unitName } = limit;
    const input = el("input", {
      name,
      type: "number",
      min: 0,
      max: MAX_LIMIT,
      step: unitName ? "any" : 1,
      placeholder: "no limit",
      value: inputValue(quota, limit),
    });
    return field(unitName ? `${label} in ${unitName}` : label, input);
  });
}

/** Only what was changed in the form, so that the rest is neither rounded nor set back over somebody else's change. */
function quotaChanges(quota, values) {
  const changed = LIMITS.filter((limit) => values[limit.name] !== inputValue(quota, limit));
  return Object.fromEntries(
    changed.map(({ name, unit = 1 }) => [name, values[name] === "" ? null : Math.round(values[name] * unit)]),
  );
}

function edit({ name, quota }, done) {
  dialog({
    title: `Quota of ${name}`,
    content: quotaFields(quota),
    confirm: "Save",
    submit: (values) => write("PATCH", `/api/projects/${name}`, { quota: quotaChanges(quota, values) }),
    done,
  });
}

function create(done) {
  const input = el("input", { name: "name", required: true, autocomplete: "off" });
  dialog({
    title: "New project",
    content: [field("Name", input, "Lower-case letters, digits, '-' and '_'."), quotaFields({})],
    confirm: "Create project",
    submit: (values) => write("POST", "/api/projects", { name: values.name.trim(), quota: quotaChanges({}, values) }),
    done,
  });
}
