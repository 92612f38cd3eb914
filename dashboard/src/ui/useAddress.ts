import { useCallback } from "react";
import { useSearchParams } from "react-router";

export type Changes = Record<string, string | number | null>;

/**
 * The query of the address as a page's state, and a function that changes some of its parameters; null or "" removes one.
 * With `replace` a change leaves no entry in the history, which suits typing and zooming.
 */
export function useAddress() {
  const [query, setQuery] = useSearchParams();
  const change = useCallback(
    (changes: Changes, { replace = false } = {}) => {
      // From the address itself: the router's copy lags behind a change in the same event.
      const next = new URLSearchParams(/\?(.*)/.exec(location.hash)?.[1]);
      for (const [name, value] of Object.entries(changes)) {
        if (value === null || value === "") next.delete(name);
        else next.set(name, String(value));
      }
      setQuery(next, { replace });
    },
    [setQuery],
  );
  return [query, change] as const;
}
