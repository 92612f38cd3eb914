// Keeps an excerpt of the log around what the reader sees.

import { useEffect, useState } from "react";
import { isFinal } from "@/api/errors";
import { extend } from "./excerpt";
import { type Filter, type Opened, open, type Place, readPage } from "./reading";

const FOLLOW_MS = 1000;
/** The poll interval after the job has ended. An unavailable node may deliver its last lines much later. */
const AFTER_THE_END_MS = 15_000;
const RETRY_MS = 3000;
/** The most lines fetched per poll. A view that follows the log and falls further behind skips to the end. */
const FOLLOW_LINES = 2000;

export interface Source {
  jobId: string;
  filter: Filter;
  place: Place;
  /** A sequence number that distinguishes this source from earlier ones. */
  number: number;
}

export interface Wants {
  older: boolean;
  newer: boolean;
  isFollowing: boolean;
  isDone: boolean;
}

export interface Log extends Partial<Opened> {
  /** The source that `excerpt` was loaded from. The old excerpt stays until that of a new source has loaded. */
  source?: Source;
  error?: unknown;
  /** Whether the job had ended before the last poll for new lines. */
  wasDone?: boolean;
}

export function useLog(source: Source, { older, newer, isFollowing, isDone }: Wants): Log {
  const [log, setLog] = useState<Log>({});
  const [failure, setFailure] = useState<{ source: Source; error: unknown } | null>(null);
  const error = failure?.source === source ? failure.error : undefined;
  const excerpt = log.source === source ? log.excerpt : undefined;
  const next = !excerpt ? "open" : older && excerpt.hasOlder ? "backward" : newer ? "forward" : null;

  useEffect(() => {
    if (next === null || isFinal(error)) return;
    const { jobId, filter, place } = source;
    const isPoll = next === "forward" && !excerpt?.hasNewer;
    const abort = new AbortController();

    async function advance(): Promise<Log> {
      if (!excerpt || next === "open" || next === null) return open(jobId, filter, place, abort.signal);
      const cursor = next === "forward" ? excerpt.after : excerpt.before;
      const query = { ...filter, direction: next, cursor, ...(isPoll && { limit: FOLLOW_LINES }) } as const;
      const page = await readPage(jobId, query, abort.signal);
      if (isPoll && isFollowing && page.more) return open(jobId, filter, {}, abort.signal);
      return { ...log, excerpt: extend(excerpt, page, next), wasDone: isPoll ? isDone : log.wasDone };
    }

    async function run() {
      if (document.hidden && isPoll) return document.addEventListener("visibilitychange", run, abort);
      document.removeEventListener("visibilitychange", run);
      try {
        const advanced = await advance();
        if (abort.signal.aborted) return;
        setLog({ ...advanced, source });
        setFailure(null);
      } catch (error) {
        if (!abort.signal.aborted) setFailure({ source, error });
      }
    }

    const timer = setTimeout(run, error ? RETRY_MS : !isPoll ? 0 : log.wasDone ? AFTER_THE_END_MS : FOLLOW_MS);
    return () => {
      clearTimeout(timer);
      abort.abort();
    };
  }, [source, log, excerpt, next, error, isFollowing, isDone]);

  return { ...log, error };
}
