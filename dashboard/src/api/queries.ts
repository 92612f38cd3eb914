// Polling and retries of queries. Polling pauses while the page is hidden, and resumes at once when it is visible.

import { QueryClient } from "@tanstack/react-query";
import { isFinal } from "./errors";
import { shared } from "./sharing";

export const POLL_MS = 2000;
const RETRY_MS = 3000;

/** Return query options that poll at `intervalMs`, or with false only retry until success. A final error stops both. */
export function every(intervalMs: number | false = POLL_MS) {
  return {
    refetchInterval({ state }: { state: { error: unknown } }): number | false {
      if (!state.error) return intervalMs;
      return isFinal(state.error) ? false : RETRY_MS;
    },
  };
}

export const queryClient = new QueryClient({
  defaultOptions: {
    // A node on loopback or in a private network is reachable when the browser thinks that it is offline.
    queries: { ...every(false), retry: false, networkMode: "always", structuralSharing: shared },
    mutations: { networkMode: "always" },
  },
});

/** Refetch all active queries, for use after a mutation. */
export const refreshAll = () => queryClient.invalidateQueries();
