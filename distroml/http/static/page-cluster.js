// The nodes, and the jobs that the caller may see.

import { get, poll } from "./api.js";
import { MAX_CURVES } from "./chart.js";
import { el, show } from "./dom.js";
import { ago, bytes, count, duration, figure, joined } from "./format.js";
import { TONE, isDone, isWaiting, metricsOf, standing, waitsForData } from "./model.js";
import {
  button,
  card,
  empty,
  forScreenReaders,
  jobLink,
  labels,
  note,
  pill,
  progressBar,
  setTitle,
  spacer,
  table,
  tabs,
} from "./widgets.js";

const MAX_JOBS = 200;
const MAX_SLOT_MARKS = 64;
const NO_GPUS = { gpus: [], nodes: [] };
const FILTERS = { All: () => true, Active: (job) => !isDone(job), Finished: isDone };

export function clusterPage({ root, signal, query }) {
  const [problemBox, nodes, list] = [el("div"), el("div", { class: "nodes" }), el("div")];
  const project = query.get("project");
  const chosen = new Set();
  let filter = "All",
    page;
  setTitle("Cluster");
  root.append(el("h1", {}, "Cluster"), problemBox, nodes, list);

  function toggle(jobId) {
    if (!chosen.delete(jobId)) chosen.add(jobId);
    draw();
  }

  function draw() {
    const jobs = page.jobs.filter(FILTERS[filter]);
    const controls = [
      project && el("a", { href: "#/", class: "soft small" }, "All projects"),
      compareButton(chosen),
      tabs("Which jobs", Object.keys(FILTERS), filter, (name) => {
        filter = name;
        draw();
      }),
    ];
    const none = page.jobs.length
      ? "None of these right now."
      : ["No jobs yet. Submit one: ", el("code", {}, "distroml submit -- python train.py")];
    show(
      list,
      card(
        project ? `Jobs of ${project}` : "Jobs",
        controls,
        jobs.length ? jobTable(jobs, chosen, toggle) : empty(none),
        page.next_cursor && empty(`Only the newest ${MAX_JOBS} jobs are listed here.`),
      ),
    );
  }

  async function load() {
    page = await get(`/api/jobs?${new URLSearchParams({ limit: MAX_JOBS, ...(project && { project }) })}`);
    for (const jobId of chosen) if (!page.jobs.some((job) => job.job_id === jobId)) chosen.delete(jobId);
    draw();
    const listed = (await get("/api/cluster/nodes")).nodes;
    const gpus = listed.some((node) => node.gpus !== 0) ? await get("/api/cluster/gpus") : NO_GPUS;
    show(
      nodes,
      listed.map((node) => nodeCard(node, gpus)),
    );
  }
  poll(load, { signal, problemBox });
}

function compareButton(chosen) {
  const open = () => location.assign(`#/compare?runs=${[...chosen].join(",")}`);
  const enough = chosen.size >= 2;
  return button(enough ? `Compare ${chosen.size} runs` : "Select runs to compare", open, {
    class: enough && "primary",
    disabled: !enough,
  });
}

function jobTable(jobs, chosen, toggle) {
  const checkbox = ({ job_id: id, name }) =>
    el(
      "label",
      {},
      el("input", {
        type: "checkbox",
        "aria-label": `Compare ${name}`,
        checked: chosen.has(id),
        disabled: chosen.size >= MAX_CURVES && !chosen.has(id),
        onchange: () => toggle(id),
      }),
    );
  const columns = [
    [forScreenReaders("Compare"), checkbox, "choose"],
    ["Job", (job) => [jobLink(job), labels(job)], "text"],
    [
      "Status",
      (job) => [
        el("span", { title: job.reason }, pill(standing(job))),
        isWaiting(job) && note(job.reason),
        job.workers.some(waitsForData) && note("waits for data"),
      ],
      "text",
    ],
    ["Project", (job) => job.project],
    ["Progress", progressBar],
    ["Step", (job) => count(job.step) + (job.total_steps ? ` / ${count(job.total_steps)}` : ""), "right"],
    ["Loss", (job) => figure(metricsOf(job).loss), "right"],
    ["Restarts", (job) => job.restarts, "right"],
    ["Workers", (job) => job.workers.length || job.spec.resources.workers, "right"],
    ["Created", (job) => el("span", { title: job.created_at }, ago(job.created_at)), "right soft"],
  ];
  return table("Jobs", columns, jobs, (job) => ({
    class: "link",
    "data-key": job.job_id,
    onclick(event) {
      if (!event.target.closest("a, .choose")) location.assign(`#/jobs/${job.job_id}`);
    },
  }));
}

function nodeCard(node, { gpus, nodes }) {
  const driver = nodes.find((one) => one.name === node.name);
  const alive = node.status === "ALIVE";
  const troubled = alive && (node.unfit || node.set_aside || !(node.connected || node.self));
  const linked = !node.self && /^https?:/.test(node.http);
  const labels = Object.entries(node.labels ?? {}).map(([name, value]) => (value ? `${name}=${value}` : name));
  const used = `${node.slots_used} of ${node.slots} slots`;
  const marks = Array.from({ length: Math.min(node.slots, MAX_SLOT_MARKS) }, (_, i) =>
    el("i", { class: i < node.slots_used && "on" }),
  );
  return el(
    "article",
    { class: "card pad stack tight", "data-key": node.name },
    el(
      "div",
      { class: "row" },
      el("span", { class: `dot ${troubled ? "warn" : TONE[node.status]}` }),
      el("h2", {}, linked ? el("a", { href: node.http, title: "Open this node's dashboard" }, node.name) : node.name),
      node.leader && pill("leader", "go"),
      spacer(),
      node.drained && node.status !== "DRAINING" && pill("drained"),
      !alive && pill(node.status),
    ),
    node.slots ? el("div", { class: "slots", "aria-hidden": true }, marks) : note("runs no workers"),
    note(joined(node.slots && used, `incarnation ${node.incarnation}`, `log ${count(node.applied_index)}`)),
    note(alive ? loadOf(node) || "no report yet" : node.reason),
    labels.length > 0 && note(joined(...labels)),
    gpus.filter((gpu) => gpu.node === node.name).map(gpuLine),
    [driver?.problem, driver?.misfit].map((text) => text && el("div", { class: "small alert" }, text)),
    node.set_aside && el("div", { class: "small alert" }, node.set_aside.reason),
    node.unfit && el("div", { class: "small alert" }, `Cannot start workers: ${node.unfit}`),
    node.torch_warning && el("div", { class: "small alert" }, node.torch_warning),
  );
}

function gpuLine(gpu) {
  const out = gpu.state !== "HEALTHY" ? gpu.state : gpu.drained ? "drained" : gpu.missing && "missing";
  const memory = [gpu.memory_used_bytes, gpu.memory_bytes].filter((one) => one !== null).map((one) => bytes(one));
  const load = joined(gpu.utilization_percent !== null && `${gpu.utilization_percent} %`, memory.join(" of "));
  return el(
    "div",
    { class: "small", title: joined(gpu.model, gpu.uuid, gpu.reason) },
    `GPU ${gpu.index} `,
    out && [pill(out, gpu.state === "QUARANTINED" ? "bad" : "warn"), " "],
    gpu.job_id && [el("a", { href: `#/jobs/${gpu.job_id}` }, gpu.job_name), ` rank ${gpu.rank} `],
    gpu.in_use && !gpu.job_id && "in use ",
    el("span", { class: "soft" }, load),
  );
}

function loadOf(node) {
  const limit = node.memory_limit_bytes ? ` of ${bytes(node.memory_limit_bytes)}` : "";
  return joined(
    node.cpu_percent !== null && `CPU ${Math.round(node.cpu_percent)} %`,
    node.memory_bytes && bytes(node.memory_bytes) + limit,
    node.heartbeat_age_s !== null && !node.self && `heard ${duration(node.heartbeat_age_s)} ago`,
  );
}
