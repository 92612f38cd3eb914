// One job, followed live.

import { get, poll } from "./api.js";
import { chart } from "./chart.js";
import { el, plainLine, show } from "./dom.js";
import { count, timeOfDay } from "./format.js";
import { jobButtons } from "./job-actions.js";
import { JobData, lineKey } from "./job-data.js";
import * as parts from "./job-parts.js";
import { followJob } from "./job-stream.js";
import { chooseMetric, isDone, standing } from "./model.js";
import { card, setConnection, setTitle, tabs } from "./widgets.js";

const DRAW_MS = 200;
const FILES_MS = 5000;
const MAX_FILES = 200;
const MAX_RANK_TABS = 16;

export function jobPage({ root, signal, caller }, jobId) {
  const data = new JobData(jobId);
  const problemBox = el("div");
  let draw = null;
  root.append(el("a", { href: "#/", class: "soft small" }, "← Cluster"), problemBox);

  async function load() {
    await data.fetchJob();
    if (signal.aborted) return false;
    draw ??= build({ root, signal, caller }, data, reload);
    await data.fetchHistory().finally(draw);
    return needsPolling(data);
  }
  const reload = poll(load, { signal, problemBox });
}

const needsPolling = (data) => !data.live && !isDone(data.job);

/** Fills the page once the job is known, and keeps it current. Returns the function that draws the job. */
function build({ root, signal, caller }, data, reloadJob) {
  const [top, timeline, workers, datasets, rest] = [
    el("section", { class: "card" }),
    el("div"),
    el("div"),
    el("div"),
    el("div", { class: "stack" }),
  ];
  const [metrics, log, files] = [metricsCard(data, signal), logCard(data, signal), filesCard(data, signal)];
  root.append(
    top,
    el("div", { class: "two" }, metrics.element, card("What happened", null, timeline)),
    card("Workers", null, workers),
    datasets,
    log.element,
    files.element,
    rest,
  );

  function drawNow() {
    const { job } = data;
    setTitle(job.name, standing(job).toLowerCase());
    show(top, parts.heading(job, jobButtons(job, data.path, caller, reloadJob)), parts.tiles(job));
    show(timeline, parts.timeline(job, data.checkpoints, data.incidents));
    show(workers, parts.workers(job));
    show(datasets, parts.datasets(job));
    show(rest, parts.result(job), parts.specification(job));
    metrics.draw();
  }
  const [draw, drawLog] = [throttled(drawNow, signal), throttled(log.draw, signal)];

  /** Fetches what happened while no stream was open. */
  function setLive(live) {
    data.live = live;
    for (const reload of [reloadJob, metrics.reload, log.reload, files.reload]) reload();
  }
  const handlers = {
    state(message) {
      data.takeState(message);
      draw();
      reloadJob();
    },
    metric(message) {
      data.takeMetric(message);
      draw();
    },
    resource(message) {
      data.takeResource(message);
      draw();
    },
    log(message) {
      data.takeLine(message);
      drawLog();
    },
    checkpoint: reloadJob,
    end() {
      setConnection("", "run is over");
      setLive(false);
    },
  };
  if (!isDone(data.job)) followJob(data.path, handlers, setLive, signal);
  drawNow();
  return draw;
}

/** A job may send hundreds of messages a second. */
function throttled(draw, signal) {
  let timer = null;
  return () => {
    timer ??= setTimeout(() => {
      timer = null;
      if (!signal.aborted) draw();
    }, DRAW_MS);
  };
}

function metricsCard(data, signal) {
  const [choice, problemBox, plot] = [el("div"), el("div"), chart(signal)];
  let wanted = null;

  function draw() {
    const names = data.metricNames;
    const metric = chooseMetric(names, wanted);
    const { points = [], wholeFrom } = data.series.get(metric) ?? {};
    show(
      choice,
      tabs("Metric", names, metric, (name) => {
        wanted = name;
        reload();
      }),
    );
    plot.draw({
      metric,
      curves: [{ points }],
      whenEmpty: isDone(data.job) ? "There is no curve to show." : "The curve appears with the first step.",
      failures: data.incidents.map((incident) => incident.highest_step),
      checkpoints: data.checkpoints.map((checkpoint) => checkpoint.step),
      remark: wholeFrom > points[0]?.[0] && `before step ${count(wholeFrom)}: the lowest and highest values only`,
    });
  }

  async function load() {
    await data.fetchMetrics(chooseMetric(data.metricNames, wanted));
    draw();
    return needsPolling(data);
  }
  const element = card("Metrics", choice, problemBox, el("div", { class: "pad" }, plot.element));
  const reload = poll(load, { signal, problemBox });
  return { element, draw, reload };
}

function logCard(data, signal) {
  const [choice, problemBox] = [el("div"), el("div")];
  const box = el("pre", { class: "log", tabindex: 0, role: "log", "aria-label": "Log lines", "aria-live": "off" });
  const ranks = [null, ...Array(Math.min(data.job.spec.resources.workers, MAX_RANK_TABS)).keys()];
  const lineOf = (entry) =>
    el(
      "div",
      { "data-key": lineKey(entry) },
      el("b", {}, `${timeOfDay(entry.at)} [${entry.rank}] `),
      plainLine(entry.line),
    );

  function choose(rank) {
    data.rank = rank;
    reload();
  }

  function draw() {
    const atEnd = box.scrollTop + box.clientHeight >= box.scrollHeight - 30;
    show(
      choice,
      tabs("Rank", ranks, data.rank, choose, (rank) => (rank === null ? "all" : `rank ${rank}`)),
    );
    show(box, data.lines.length ? data.lines.map(lineOf) : "No output yet.");
    if (atEnd) box.scrollTop = box.scrollHeight;
  }

  async function load() {
    await data.fetchLines();
    draw();
    return needsPolling(data);
  }
  const reload = poll(load, { signal, problemBox });
  return { element: card("Logs", choice, problemBox, box), draw, reload };
}

function filesCard(data, signal) {
  const [list, problemBox] = [el("div"), el("div")];

  async function load() {
    const { job, path } = data;
    if (!job.spec.script) return false;
    show(list, parts.files(job, await get(`${path}/files?limit=${MAX_FILES}`), path));
    return !isDone(job);
  }
  const element = el("div", { class: "files stack", hidden: !data.job.spec.script }, problemBox, list);
  return { element, reload: poll(load, { signal, problemBox, everyMs: FILES_MS }) };
}
