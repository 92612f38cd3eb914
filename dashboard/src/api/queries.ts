// When the page asks again. It rests while it is hidden, and asks at once when it is seen again.

import { QueryClient } from "@tanstack/react-query";
import { isFinal } from "./errors";
import { shared } from "./sharing";

export const POLL_MS = 2000;
const RETRY_MS = 3000;

/** Options of a query that is repeated, or with false only until it has succeeded. A final refusal ends it. */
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

/** After a change: asks again for all that is shown. */
export const refreshAll = () => queryClient.invalidateQueries();
