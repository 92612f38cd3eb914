// The parts of a job's page that only show what they are given.

import { el } from "./dom.js";
import { bytes, capital, count, dateAndTime, duration, figure, joined, now, plural, timeOfDay } from "./format.js";
import { TONE, isDone, isWaiting, metricsOf, standing, waitsForData } from "./model.js";
import { card, datasetLink, empty, labels, note, pill, progressBar, spacer, table, tileList } from "./widgets.js";

const MAX_EVENTS = 300;
const MAX_NAMED_RANKS = 8;
const DIGEST_CHARACTERS = 12;
const PHASE_TONE = { TRAINING: "go", FAILED: "bad", EXITED: "bad", FINISHED: "ok" };

export function heading(job, buttons) {
  return el(
    "div",
    { class: "pad stack tight" },
    el(
      "div",
      { class: "row" },
      el("h1", {}, job.name),
      pill(standing(job)),
      spacer(),
      el("div", { class: "row" }, buttons),
    ),
    el("p", { class: isWaiting(job) ? "notice" : "soft", "aria-live": "polite" }, job.reason),
    dataNotice(job.workers.filter(waitsForData)),
    job.layout?.warning ? el("p", { class: "notice" }, job.layout.warning) : null,
    job.layout && el("p", { class: "soft" }, strategy(job.layout)),
    job.spec.script && el("pre", { class: "command", "aria-label": "Command" }, job.spec.script),
    job.notes && el("p", { class: "notes" }, job.notes),
    labels(job),
    el("div", { class: "soft mono" }, joined(`project ${job.project}`, job.job_id, job.run_id)),
    !isEndless(job) && progressBar(job),
  );
}

function dataNotice(waiting) {
  if (!waiting.length) return null;
  const ranks = waiting.map((worker) => worker.rank);
  const who =
    ranks.length > MAX_NAMED_RANKS
      ? `${count(ranks.length)} ranks`
      : `rank${ranks.length > 1 ? "s" : ""} ${ranks.join(", ")}`;
  const longest = Math.max(...waiting.map((worker) => worker.data_waiting_s));
  const why = waiting.find((worker) => worker.data_problem)?.data_problem ?? "The store is slow.";
  return el("p", { class: "notice", "data-key": "data" }, `Waiting for data: ${who}, for ${duration(longest)}. ${why}`);
}

const ALONG_AXIS = { replica: "replicas", shard: "shards", pipeline: "stages", tensor: "slices" };

function strategy(layout) {
  const mesh = Object.entries(layout.mesh).map(([axis, size]) => `${size} ${ALONG_AXIS[axis]}`);
  return joined(`strategy ${layout.strategy}`, ...mesh, layout.compression && `compression ${layout.compression}`);
}

const isEndless = (job) => Boolean(job.spec.script) && !job.total_steps;

/** A script reports neither epochs nor samples, saves by itself, and need not say how many steps it has. */
export function tiles(job) {
  const { script } = job.spec;
  const { loss, throughput, accuracy, data_wait: dataWait } = job.metrics;
  const saved = job.checkpoints.newest_step;
  return tileList([
    ["Step", count(job.step), job.total_steps ? ` of ${count(job.total_steps)}` : null],
    !script && ["Epoch", job.epoch],
    ["Loss", figure(loss)],
    !script && ["Samples/s", figure(throughput)],
    dataWait !== undefined && ["Data wait", duration(dataWait), " in the last step"],
    accuracy !== undefined && ["Accuracy", figure(accuracy)],
    ["Generation", job.generation],
    ["Restarts", job.restarts],
    script ? job.workers.length && standbyTile(job) : ["Checkpoint", saved === null ? "none" : count(saved)],
    timeTile(job),
  ]);
}

function timeTile(job) {
  const since = (time, end = now()) => duration(time && Math.max(0, end - Date.parse(time)) / 1000);
  if (isDone(job)) return ["Took", since(job.started_at, Date.parse(job.finished_at) || now())];
  if (isWaiting(job)) return ["Waiting since", dateAndTime(job.changed_at)];
  return isEndless(job) ? ["Running for", since(job.started_at)] : ["Time left", duration(job.eta_s)];
}

function standbyTile(job) {
  if (!job.spec.standby) return ["Standby", "off"];
  const ready = job.workers.filter((worker) => worker.standby?.ready);
  const memory = ready.reduce((sum, worker) => sum + worker.standby.memory_bytes, 0);
  return ["Standby ready", `${ready.length} of ${job.workers.length}`, memory ? ` ${bytes(memory)}` : null];
}

function sentBy({ timing }) {
  if (!timing?.bytes_sent) return "–";
  const { bytes_sent: sent, bytes_uncompressed: uncompressed } = timing;
  return sent === uncompressed ? bytes(sent) : `${bytes(sent)} (${bytes(uncompressed)} uncompressed)`;
}

const readsData = (worker) => waitsForData(worker) || Number.isFinite(worker.timing?.data_wait_s);

function dataWaitOf(worker) {
  if (waitsForData(worker)) return pill(`${duration(worker.data_waiting_s)} so far`, "warn live");
  return readsData(worker) ? `${duration(worker.timing.data_wait_s)} a step` : "–";
}

export function workers(job) {
  if (!job.workers.length)
    return empty(isDone(job) ? "The run is over; its workers have ended." : "No workers are assigned.");
  const standbyOf = ({ standby }) => {
    if (!standby) return job.spec.standby ? "–" : "off";
    return standby.ready ? [pill("ready", "ok"), ` ${bytes(standby.memory_bytes)}`] : pill("starting", "warn");
  };
  const holders = job.layout?.holders ?? [];
  const piecesOf = ({ rank }) => [...holders.keys()].filter((piece) => holders[piece].includes(rank)).join(", ") || "–";
  const columns = [
    ["Rank", (worker) => worker.rank],
    ["Node", (worker) => worker.node],
    ["Process", (worker) => worker.pid ?? "–"],
    ["Phase", (worker) => pill(worker.phase, PHASE_TONE[worker.phase] ?? "")],
    job.spec.script && ["Standby", standbyOf, "nowrap"],
    holders.length > 0 && ["Pieces", piecesOf],
    ["Step", (worker) => count(worker.step), "right"],
    job.workers.some((worker) => worker.timing?.bytes_sent) && ["Sent per step", sentBy, "right"],
    job.workers.some(readsData) && ["Data wait", dataWaitOf, "right"],
  ];
  return table("Workers", columns, job.workers);
}

/** The registered datasets that it was pinned to when it was submitted. */
export function datasets(job) {
  if (!job.datasets?.length) return null;
  const weights = job.datasets.reduce((sum, one) => sum + one.weight, 0);
  const order = ({ lanes }) => joined(lanes.order, plural(lanes.count, "lane"), `windows of ${lanes.window_chunks}`);
  const columns = [
    ["Dataset", (one) => datasetLink(one.dataset, job.project, job.workers.length && job.job_id), "text"],
    job.datasets.length > 1 && ["Share", (one) => `${figure((100 * one.weight) / weights)} %`, "right"],
    ["Samples", (one) => count(one.samples), "right"],
    ["Order", order, "nowrap"],
    ["Digest", (one) => el("span", { title: one.digest }, one.digest.slice(0, DIGEST_CHARACTERS)), "mono"],
  ];
  return card("Datasets", null, table("Datasets", columns, job.datasets));
}

export function files(job, page, path) {
  if (!page.files.length)
    return card(
      "Files",
      null,
      empty(isDone(job) ? "The script left no files." : "Files appear when the script has finished writing them."),
    );
  const nameOf = (file) => {
    if (file.type === "directory") return `${file.path}/`;
    if (file.type === "link") return `${file.path} → ${file.link}`;
    const href = `${path}/files/${file.path.split("/").map(encodeURIComponent).join("/")}`;
    return el("a", { href, download: true, class: "accent" }, file.path);
  };
  const columns = [
    ["Path", nameOf, "mono text"],
    ["Size", (file) => (file.type === "file" ? bytes(file.size_bytes) : "–"), "right"],
    ["Written", (file) => (file.modified_at ? dateAndTime(file.modified_at) : "–"), "right soft"],
  ];
  const total = `${plural(page.total_files, "file")}, ${bytes(page.size_bytes)}`;
  const more = page.next_cursor && `the first ${page.files.length} are shown; 'distroml files ${job.job_id}' lists all`;
  return card("Files", note(joined(total, more)), table("Files", columns, page.files));
}

export function timeline(job, checkpoints, incidents) {
  const events = [...checkpoints.map(checkpointEvent), ...incidents.flatMap(incidentEvents), ...lifeEvents(job)]
    .filter((event) => event?.at)
    .sort((a, b) => b.at.localeCompare(a.at));
  const item = ({ at, tone = "", text, more }) =>
    el(
      "li",
      {},
      el("span", { class: `dot ${tone}` }),
      el("div", {}, el("p", {}, text), note(more)),
      el("time", { class: "small soft num nowrap", datetime: at, title: at }, timeOfDay(at)),
    );
  return el("ol", { class: "timeline" }, events.slice(0, MAX_EVENTS).map(item));
}

function checkpointEvent(checkpoint) {
  const sound = checkpoint.status === "COMMITTED";
  return {
    at: checkpoint.committed_at,
    tone: sound ? "ok" : "bad",
    text: `Checkpoint of step ${count(checkpoint.step)} ${sound ? "committed" : `is corrupt: ${checkpoint.reason}`}`,
    more: `${bytes(checkpoint.size_bytes)} in ${plural(checkpoint.shards, "shard")}`,
  };
}

function incidentEvents(incident) {
  const { total, ...phases } = incident.phases_ms;
  const collateral = incident.collateral.length && `collateral ranks ${incident.collateral.join(", ")}`;
  const repeated = incident.steps_lost !== null && `${plural(incident.steps_lost, "step")} done again`;
  const times = Object.entries(phases).map(([phase, ms]) => `${phase} ${duration(ms / 1000)}`);
  return [
    {
      at: incident.observed_at,
      tone: "bad",
      text: capital(incident.reason),
      more: joined(incident.cause.error, collateral),
    },
    {
      at: incident.recovered_at,
      tone: "warn",
      text: `Recovered as generation ${incident.next_generation} in ${duration(total / 1000)}`,
      more: joined(repeated, times.join(", ")),
    },
  ];
}

function lifeEvents(job) {
  const generation = job.current_generation;
  return [
    generation && {
      at: generation.formed_at,
      text: capital(generation.reason || `generation ${generation.number} formed`),
    },
    job.status === "PAUSED" && { at: job.changed_at, tone: TONE.PAUSED, text: "Paused" },
    { at: job.started_at, text: "Started" },
    { at: job.finished_at, tone: TONE[job.status], text: `${capital(standing(job).toLowerCase())}: ${job.reason}` },
    { at: job.created_at, text: "Submitted" },
  ];
}

export function result(job) {
  if (!job.result) return null;
  const { state_digest: digest, checkpoint_step: step, duration_s: seconds } = job.result;
  const state = [
    ["State digest", digest],
    ["Final checkpoint", step === null ? "none" : `step ${count(step)}`],
    ...(job.result.platforms ?? []).map((one) => [
      `Steps ${count(one.first_step)} to ${count(one.last_step)}`,
      [one.gpu, `${one.processor} (${one.instructions})`, `torch ${one.torch}`, `threads: ${one.threads}`].filter(Boolean).join(", "),
    ]),
  ];
  const metrics = Object.entries(metricsOf(job.result)).map(([name, value]) => [name, figure(value)]);
  const rows = [...(job.spec.script ? [] : state), ["Duration", duration(seconds)], ...metrics];
  const columns = [
    ["Name", ([name]) => name],
    ["Value", ([, value]) => value, "mono text"],
  ];
  return card("Result", null, table("Result", columns, rows));
}

export const specification = (job) =>
  el(
    "details",
    { class: "card" },
    el("summary", {}, "Specification"),
    el("pre", { class: "pad" }, JSON.stringify(job.spec, null, 2)),
  );
