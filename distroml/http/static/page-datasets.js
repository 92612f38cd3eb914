// The registered datasets that the caller may see, and the jobs that index, verify and prepare them.

import { get, poll } from "./api.js";
import { el, show } from "./dom.js";
import { ago, bytes, count, joined, plural } from "./format.js";
import { card, datasetLink, empty, note, pill, setTitle, table, tabs } from "./widgets.js";

const MAX_ROWS = 500;
const MAX_TASKS = 20;
const KINDS = { index: "registration", verify: "verification", prepare: "preparation" };
const TASK_TONE = { running: "go live", done: "ok", failed: "bad" };
const FILTERS = {
  // Versions come by project, name and number.
  Newest: (one, i, all) => all[i + 1]?.name !== one.name || all[i + 1].project !== one.project,
  "All versions": () => true,
};

export function datasetsPage({ root, signal, query }) {
  const [problemBox, cards] = [el("div"), el("div", { class: "stack" })];
  const project = query.get("project");
  let filter = "Newest",
    datasets,
    tasks;
  setTitle("Datasets");
  root.append(el("h1", {}, "Datasets"), problemBox, cards);

  function draw() {
    const chosen = datasets.filter(FILTERS[filter]);
    const controls = [
      project && el("a", { href: "#/datasets", class: "soft small" }, "All projects"),
      tabs("Which versions", Object.keys(FILTERS), filter, (name) => {
        filter = name;
        draw();
      }),
    ];
    const none = ["No datasets yet. Register one: ", el("code", {}, "distroml dataset add wiki s3://bucket/wiki/")];
    show(
      cards,
      card(
        project ? `Registered in ${project}` : "Registered",
        controls,
        chosen.length ? versionTable(chosen.slice(0, MAX_ROWS)) : empty(none),
        chosen.length > MAX_ROWS && empty(`The first ${MAX_ROWS} are listed here; 'distroml dataset ls' lists all.`),
      ),
      tasks.length > 0 && card("Tasks", null, taskTable(tasks)),
    );
  }

  async function load() {
    const page = await get(`/api/datasets?${new URLSearchParams(project ? { project } : {})}`);
    const runningFirst = page.tasks.toSorted((a, b) => isRunning(b) - isRunning(a));
    tasks = await Promise.all(runningFirst.slice(0, MAX_TASKS).map(withJob));
    ({ datasets } = page);
    draw();
  }
  poll(load, { signal, problemBox });
}

const isRunning = (task) => task.status === "running";

/** Its job knows how far it has come. A task outlives its job, and is listed without that too. */
async function withJob(task) {
  const job = isRunning(task) && (await get(`/api/jobs/${encodeURIComponent(task.job_id)}`).catch(() => null));
  return { ...task, job };
}

function versionTable(versions) {
  const columns = [
    ["Dataset", (one) => [datasetLink(one.reference, one.project), note(one.url)], "text"],
    ["Project", (one) => one.project],
    ["Format", (one) => one.format],
    ["Samples", (one) => [count(one.samples), note(one.skipped && `${count(one.skipped)} left out`)], "right"],
    ["Files", (one) => count(one.files), "right"],
    ["Size", (one) => bytes(one.size_bytes), "right"],
    ["Registered", (one) => el("span", { title: one.created_at }, ago(one.created_at)), "right soft"],
  ];
  return table("Datasets", columns, versions, (one) => ({ "data-key": `${one.project}/${one.reference}` }));
}

function taskTable(tasks) {
  const nameOf = ({ dataset, name, project }) =>
    dataset ? datasetLink(dataset.reference, project) : el("strong", {}, name);
  const columns = [
    ["Dataset", (task) => [nameOf(task), note(task.url)], "text"],
    ["Project", (task) => task.project],
    ["Job", (task) => el("a", { href: `#/jobs/${task.job_id}`, class: "accent" }, KINDS[task.kind] ?? task.kind)],
    ["Status", (task) => pill(task.status, TASK_TONE[task.status])],
    ["Progress", (task) => (isRunning(task) ? progress(task.job) : [task.reason, task.notes.map(note)]), "text wide"],
    ["Begun", (task) => el("span", { title: task.created_at }, ago(task.created_at)), "right soft"],
  ];
  return table("Tasks", columns, tasks, (task) => ({ "data-key": task.job_id }));
}

/** The steps of such a job's ranks count bytes. */
function progress(job) {
  if (!job) return null;
  const { total_bytes: total, total_files: files } = job.metrics;
  if (job.status === "COMPLETED") return note("The files are read; the result is being stored.");
  if (!total || job.status !== "RUNNING") return note(job.status === "RUNNING" ? "Listing the files." : job.reason);
  const sum = job.workers.reduce((before, worker) => before + worker.step, 0);
  const done = Math.min(sum, total);
  return [
    el("progress", { class: "go", value: done / total, "aria-label": "Progress" }),
    note(joined(`${bytes(done)} of ${bytes(total)}`, files && plural(files, "file"))),
  ];
}
