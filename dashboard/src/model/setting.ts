// Where a job's page is shown: on a cluster, on the private node of `distroml-run`, or in the file of a report.

import { bareReason } from "./statuses";

type HasId = { job_id: string };

/** Whether this is the build for `distroml report`, which shows a record and can change nothing. */
export const IS_REPORT = import.meta.env.MODE === "report";

/** The names of private nodes, as in distroml/model/nodes/names.py. */
const ONLY_NODE = "local";
const PRIVATE = /^(?:(\d{4})-)?(.+)-[0-9a-f]{6}$/;
const NODE = /\bnode '?(local|[\w-]+-[0-9a-f]{6})\b'?/g;
const WORKER = /\bworker(?= \d+ on node)|(?<=\b\d+ )worker(?=s? training)|(?<=\bon all \d+ )worker/g;

let launcherHostOf: (jobId: string) => string = () => "";

/** Say how to find the host of a job's `distroml-run`. It is "" for a job of a cluster. */
export function setLauncherHosts(lookUp: (jobId: string) => string) {
  launcherHostOf = lookUp;
}

/** Return whether a job runs under `distroml-run`, whose users know ranks, hosts and restarts. */
export const isLaunched = ({ job_id }: HasId) => launcherHostOf(job_id) !== "";

/** Return whether there are pages of nodes, runs and datasets for a job's page to link to. */
export const hasCluster = (job: HasId) => !IS_REPORT && !isLaunched(job);

/** Return a node's name as the job's user knows it. */
export function hostOf(job: HasId, node: string): string {
  if (!isLaunched(job)) return node;
  if (node === ONLY_NODE) return launcherHostOf(job.job_id);
  const [, nodeRank, host = node] = PRIVATE.exec(node) ?? [];
  return nodeRank ? `${host} (node rank ${Number(nodeRank)})` : host;
}

/** Reword a reason of a job under `distroml-run` with ranks and hosts. Those of other jobs stay as they are. */
export const inUsersWords = (job: HasId, reason: string) =>
  isLaunched(job)
    ? bareReason(reason)
        .replace(WORKER, "rank")
        .replace(NODE, (_, node: string) => `host ${hostOf(job, node)}`)
    : reason;
