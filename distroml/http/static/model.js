// What the API's documents mean: statuses, and numbers that JSON cannot hold.

export const TONE = {
  QUEUED: "",
  STARTING: "go live",
  RUNNING: "go live",
  CHECKPOINTING: "go live",
  RECOVERING: "warn live",
  STOPPING: "warn live",
  PAUSED: "warn",
  COMPLETED: "ok",
  FAILED: "bad",
  CANCELLED: "",
  STOPPED: "",
  ALIVE: "ok",
  DRAINING: "warn",
  LOST: "bad",
  LEFT: "",
};
const DONE = ["COMPLETED", "FAILED", "CANCELLED"];
const WAITS = ["QUEUED", "RECOVERING"];

export const isDone = (job) => DONE.includes(job.status);

/** Whether its reason says why it does not train. */
export const isWaiting = (job) => WAITS.includes(job.status) || job.status === "PAUSED";

/** A shorter wait is over before anybody has read of it. */
const LEAST_DATA_WAIT_S = 1;

/** Whether a worker stands still for a registered dataset. */
export const waitsForData = (worker) => worker.data_waiting_s >= LEAST_DATA_WAIT_S;

/** How it ended, such as STOPPED, or its status while it is active. */
export const standing = (job) => job.outcome ?? job.status;

/** JSON has null for NaN and infinities, and names them beside: here they are numbers again. */
export function numbersOf(values, notFinite) {
  const named = Object.entries(notFinite ?? {}).map(([name, which]) => [name, Number(which)]);
  return { ...values, ...Object.fromEntries(named) };
}

/** The metrics of a job or of its result. */
export const metricsOf = (document) => numbersOf(document.metrics, document.not_finite);

/** A series as pairs of step and value. */
export const pointsOf = (series) =>
  series.steps.map((step, i) => [step, series.values[i] ?? Number(series.not_finite?.[step] ?? NaN)]);

/** The metric to draw: the wanted one if there is such a one, else a loss, else the first. */
export function chooseMetric(names, wanted) {
  return (
    [wanted, "loss"].find((name) => names.includes(name)) ?? names.find((name) => name.includes("loss")) ?? names[0]
  );
}
