// What is known of one job: the responses to requests, merged with what its stream reports meanwhile.

import { get } from "./api.js";
import { metricsOf, numbersOf, pointsOf } from "./model.js";

const FETCHED_LINES = 300;
const MAX_LINES = 1000;
const FETCHED_POINTS = 1500;
const MAX_POINTS = 3000;
const UNTHINNED_POINTS = 500;

export const lineKey = ({ at, rank, line }) => `${at} ${rank} ${line}`;

export class JobData {
  job = null;
  checkpoints = [];
  incidents = [];
  /** By metric: its `points`, and the step `wholeFrom` which the node has all values. */
  series = new Map();
  lines = [];
  /** Whose lines these are; null: of all ranks. */
  rank = null;
  /** Whether the stream is open. The step then moves with it, since responses lag behind. */
  live = false;
  #stepGeneration = 0;
  /** Keys of lines that the stream may still deliver a second time. */
  #fetchedLines = new Set();

  constructor(jobId) {
    this.path = `/api/jobs/${encodeURIComponent(jobId)}`;
  }

  get metricNames() {
    return [...new Set([...this.series.keys(), ...Object.keys(this.job.metrics)])].sort();
  }

  async fetchJob() {
    const job = await get(this.path);
    if (this.live && job.workers.length) job.step = this.job.step;
    else this.#stepGeneration = job.generation;
    this.job = { ...job, metrics: metricsOf(job) };
    this.#followWorkers();
  }

  async fetchHistory() {
    this.checkpoints = (await get(`${this.path}/checkpoints`)).checkpoints;
    this.incidents = (await get(`${this.path}/incidents`)).incidents;
  }

  /** Without a name, the node sends a limited number of series. */
  async fetchMetrics(name) {
    const query = new URLSearchParams({ max_points: FETCHED_POINTS, ...(name && { name }) });
    const page = await get(`${this.path}/metrics?${query}`);
    for (const one of page.names) if (!this.series.has(one)) this.series.set(one, { points: [] });
    for (const series of page.series) {
      const newest = series.steps.at(-1) ?? 0;
      const later = this.series.get(series.name)?.points.filter(([step]) => step > newest) ?? [];
      this.series.set(series.name, { points: [...pointsOf(series), ...later], wholeFrom: series.whole_from_step });
    }
  }

  async fetchLines() {
    const [rank, before] = [this.rank, new Set(this.lines)];
    const page = await get(`${this.path}/logs?tail=${FETCHED_LINES}${rank === null ? "" : `&rank=${rank}`}`);
    if (rank !== this.rank) return;
    this.#fetchedLines = new Set(page.lines.map(lineKey));
    const streamed = this.lines.filter((line) => !before.has(line) && !this.#fetchedLines.has(lineKey(line)));
    this.lines = [...page.lines, ...streamed];
  }

  takeState({ status, outcome, reason, generation }) {
    Object.assign(this.job, { status, outcome, reason, generation });
  }

  takeResource({ workers, total_steps, eta_s, reason }) {
    Object.assign(this.job, { workers, total_steps, eta_s, reason: reason || this.job.reason });
    this.#followWorkers();
  }

  takeLine(line) {
    if (this.rank !== null && line.rank !== this.rank) return;
    if (this.#fetchedLines.has(lineKey(line))) return;
    if (this.lines.push(line) > MAX_LINES) this.lines.shift();
  }

  takeMetric({ step, epoch, generation, not_finite: notFinite, ...rest }) {
    if (generation < this.#stepGeneration) return; // of a node that was unavailable
    for (const name of ["type", "rank", "at", "cursor"]) delete rest[name];
    if (typeof notFinite === "number") rest.not_finite = notFinite; // a metric of the user's own
    const values = numbersOf(rest, notFinite);
    for (const [name, value] of Object.entries(values)) this.#addPoint(name, step, value);
    if (step < this.job.step) return;
    Object.assign(this.job, { step, epoch, metrics: { ...this.job.metrics, ...values } });
    this.#stepGeneration = generation;
  }

  #addPoint(name, step, value) {
    if (!this.series.has(name)) this.series.set(name, { points: [] });
    const series = this.series.get(name);
    while (series.points.at(-1)?.[0] >= step) series.points.pop(); // done again after a recovery
    if (series.points.push([step, value]) > MAX_POINTS) {
      series.points = series.points.filter((_, i) => i % 2 === 0 || i > MAX_POINTS - UNTHINNED_POINTS);
    }
  }

  /** The step only goes back with the workers of a new generation that has to do some again. */
  #followWorkers() {
    const { job } = this;
    const steps = job.workers.filter((worker) => worker.phase === "TRAINING").map((worker) => worker.step);
    if (steps.length && (job.generation > this.#stepGeneration || Math.max(...steps) >= job.step)) {
      job.step = Math.max(...steps);
      this.#stepGeneration = job.generation;
    }
  }
}
