// Keeps lists current: refetches when the node's stream reports changed jobs, and polls while the stream is down.

import { useEffect, useState, useSyncExternalStore } from "react";
import type { Schema } from "./client";
import { isFinal } from "./errors";
import { POLL_MS, queryClient } from "./queries";
import type { paths } from "./schema";
import { useStream } from "./stream";
import { throttled } from "./throttled";

/** The polling interval while the stream is live, for what it does not report: "5 min ago", or why a job waits. */
const QUIET_MS = 15_000;

interface Listener {
  notify(): void;
}

/** One listener for each mounted `useChanges`. All share one stream, which the first listener opens. */
const listeners = new Set<Listener>();
const watchers = new Set<() => void>();

function watch(onChange: () => void) {
  watchers.add(onChange);
  document.addEventListener("visibilitychange", onChange);
  return () => {
    watchers.delete(onChange);
    document.removeEventListener("visibilitychange", onChange);
  };
}

function notifyAll() {
  for (const listener of listeners) listener.notify();
}

/** Keep the active queries of these paths current, so that they need no `every`: `useChanges("/api/experiments")`. */
export function useChanges(...watched: (keyof paths)[]) {
  const [listener] = useState<Listener>(() => ({ notify() {} }));
  const joined = watched.join(" ");

  useEffect(() => {
    const wanted: unknown[] = joined.split(" ");
    const refresh = throttled(() =>
      queryClient.refetchQueries(
        { type: "active", predicate: ({ queryKey, state }) => wanted.includes(queryKey[1]) && !isFinal(state.error) },
        { cancelRefetch: false },
      ),
    );
    listener.notify = refresh.ask;
    listeners.add(listener);
    for (const onChange of watchers) onChange();
    return () => {
      refresh.stop();
      listeners.delete(listener);
      for (const onChange of watchers) onChange();
    };
  }, [joined, listener]);

  const holds = useSyncExternalStore(watch, () => !document.hidden && [...listeners][0] === listener);
  const state = useStream<Schema["ChangesMessage"]>(holds ? "/api/jobs/stream" : null, {
    types: ["changes"],
    onMessage: notifyAll,
  });

  useEffect(() => {
    if (!holds) return;
    const timer = setInterval(notifyAll, state === "live" ? QUIET_MS : POLL_MS);
    return () => clearInterval(timer);
  }, [holds, state]);
}
