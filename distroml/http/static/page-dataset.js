// One version of a dataset: its numbers, fields and samples, what was left out, and where its files belong.

import { get, poll } from "./api.js";
import { samplesCard } from "./dataset-samples.js";
import { el, show } from "./dom.js";
import { bytes, count, dateAndTime, joined, plural } from "./format.js";
import { button, card, empty, note, pill, setTitle, table, tileList } from "./widgets.js";

const PLACEMENT_MS = 10_000;
const HOST_FILES = 100;

export function datasetPage({ root, signal, query }, reference) {
  const problemBox = el("div");
  const project = query.get("project");
  let built = false;
  root.append(el("a", { href: "#/datasets", class: "soft small" }, "← Datasets"), problemBox);

  async function load() {
    const dataset = await get(`/api/datasets/${reference}?${new URLSearchParams(project ? { project } : {})}`);
    if (signal.aborted || built) return false;
    built = true;
    // By its version from here on, though the address may name only the newest.
    const ask = (part, more) =>
      get(`/api/datasets/${dataset.reference}/${part}?${new URLSearchParams({ project: dataset.project, ...more })}`);
    build(root, dataset, ask, query.get("job"), signal);
    return false;
  }
  poll(load, { signal, problemBox });
}

function build(root, dataset, ask, jobId, signal) {
  setTitle(dataset.reference);
  root.append(
    el("section", { class: "card" }, heading(dataset), numbers(dataset)),
    samplesCard(dataset, ask, signal),
    el("div", { class: "two" }, placementCard(ask, jobId, signal), fieldsCard(dataset)),
    el("div", {}, findingsCard(dataset)),
  );
}

function heading({ reference, format, url, project, digest, shuffle, warnings, created_at: at, created_by: by }) {
  return el(
    "div",
    { class: "pad stack tight" },
    el("div", { class: "row" }, el("h1", {}, reference), pill(format, "")),
    el("p", { class: "mono" }, url),
    el("p", { class: "soft" }, joined(`registered ${dateAndTime(at)}${by && ` by ${by}`}`, !shuffle && "not shuffled")),
    el("p", { class: "soft mono" }, joined(`project ${project}`, `digest ${digest}`)),
    warnings.map((warning) => el("p", { class: "notice" }, warning)),
  );
}

const numbers = (dataset) =>
  tileList([
    ["Samples", count(dataset.samples)],
    ["Files", count(dataset.files)],
    ["Size", bytes(dataset.size_bytes)],
    ["Chunks", count(dataset.chunks), ` up to ${bytes(dataset.largest_chunk_bytes)}`],
    ["Left out", count(dataset.skipped)],
  ]);

function fieldsCard({ fields }) {
  const columns = [
    ["Name", (field) => field.name, "mono text"],
    ["Type", (field) => field.type, "mono text"],
  ];
  return card("Fields", null, fields.length ? table("Fields", columns, fields) : empty("Its samples name no fields."));
}

function findingsCard({ findings, skipped }) {
  if (!findings.length) return null;
  const columns = [
    ["File", (finding) => finding.file, "mono text"],
    ["Line", (finding) => (finding.line ? count(finding.line) : "–"), "right"],
    ["Why", (finding) => finding.reason, "text wide"],
  ];
  const more = skipped > findings.length && `the first of ${plural(skipped, "sample")}`;
  return card("Left out", note(more), table("Left out", columns, findings));
}

function placementCard(ask, jobId, signal) {
  const [problemBox, list] = [el("div"), el("div")];
  let host = null;

  function choose(node) {
    host = node === host ? null : node;
    reload();
  }

  async function load() {
    const asked = host;
    const page = await ask("placement", { ...(jobId && { job: jobId }), ...(host && { host, n: HOST_FILES }) }).catch(
      (error) => {
        if (asked && error.status === 404) choose(asked); // it has left since
        throw error;
      },
    );
    show(list, page.hosts.length ? hostTable(page, choose) : empty("No host runs workers now."), hostFiles(page));
  }
  const reload = poll(load, { signal, problemBox, everyMs: PLACEMENT_MS });
  const inJob = jobId && el("a", { href: `#/jobs/${encodeURIComponent(jobId)}`, class: "small accent" }, `in ${jobId}`);
  return card("Placement", inJob, problemBox, list);
}

function hostTable({ hosts, host, job_id: jobId }, choose) {
  const toggle = ({ node }) =>
    button(node === host ? "Hide files" : "Show files", () => choose(node), {
      class: "small",
      "data-key": "files",
      "aria-label": `Files of ${node}`,
      "aria-pressed": node === host,
    });
  const columns = [
    ["Host", (one) => one.node, "text"],
    jobId && ["Logical shards", (one) => one.shards.join(", "), "text"],
    ["Files", (one) => count(one.files), "right"],
    ["Size", (one) => bytes(one.size_bytes), "right"],
    ["", toggle, "right"],
  ];
  return table("Hosts", columns, hosts, (one) => ({ "data-key": one.node }));
}

function hostFiles({ host, files, next_at: next }) {
  if (!host) return null;
  const columns = [
    [`File on ${host}`, (file) => file.name, "mono text"],
    ["Samples", (file) => count(file.samples), "right"],
    ["Size", (file) => bytes(file.size_bytes), "right"],
  ];
  return el(
    "div",
    { class: "host-files" },
    files.length ? table(`Files of ${host}`, columns, files) : empty(`${host} has none of its files.`),
    next !== null && empty(`The first ${files.length} are listed here.`),
  );
}
