// What a queued job waits for, in words.

import type { Schema } from "@/api/client";
import { count, plural } from "@/model/format";
import type { Tone } from "@/model/statuses";

export type QueuedJob = Schema["QueuedJobView"];
type Wait = Schema["QueueWaitView"];

interface Wording {
  label: string;
  tone: Tone;
  /** The words before the list of blocking jobs, such as "held by". */
  before?: string;
}

const WORDINGS: Record<Wait["kind"], Wording> = {
  starting: { label: "nothing: it starts", tone: "ok" },
  slots: { label: "slots", tone: "go", before: "held by" },
  behind: { label: "its turn", tone: "idle", before: "behind" },
  quota: { label: "quota", tone: "warn", before: "used by" },
  held: { label: "recovery", tone: "warn" },
  nodes: { label: "nodes", tone: "warn" },
  far_behind: { label: "its turn", tone: "idle" },
  too_large: { label: "more capacity", tone: "bad" },
  storage: { label: "storage", tone: "bad" },
  dependency: { label: "another job", tone: "idle", before: "starts after" },
};

/** Return the wording for a kind of wait. An unknown kind, which a newer node may send, is shown as it is. */
export const wordingOf = (kind: string): Wording =>
  Object.hasOwn(WORDINGS, kind) ? WORDINGS[kind as Wait["kind"]] : { label: kind, tone: "idle" };

/** Describe the blocking jobs that the response does not name, such as " and 3 more". */
export function unnamed({ kind, blocked_by, blocked_by_more, blocked_by_others }: Wait): string {
  const others = kind === "behind" ? "a job of another project" : "jobs of other projects";
  const parts = [blocked_by_more && `${count(blocked_by_more)} more`, blocked_by_others && others].filter(Boolean);
  return parts.map((part, index) => (index || blocked_by.length ? ` and ${part}` : part)).join("");
}

export function needs({ workers, min_workers, gpus }: Pick<QueuedJob, "workers" | "min_workers" | "gpus">): string {
  const most = plural(workers, gpus ? "GPU" : "slot");
  return min_workers < workers ? `${count(min_workers)} to ${most}` : most;
}
