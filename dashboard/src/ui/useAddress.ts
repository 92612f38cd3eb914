import { useCallback } from "react";
import { useSearchParams } from "react-router";

export type Changes = Record<string, string | number | null>;

/**
 * Return the URL's query parameters, which hold a page's state, and a function that changes some of them.
 * null or "" removes a parameter. With `replace`, a change adds no history entry, which suits typing and zooming.
 */
export function useAddress() {
  const [query, setQuery] = useSearchParams();
  const change = useCallback(
    (changes: Changes, { replace = false } = {}) => {
      // Read the URL directly: the router's copy misses an earlier change in the same event.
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
