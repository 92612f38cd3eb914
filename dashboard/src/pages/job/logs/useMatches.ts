import { useEffect, useRef, useState } from "react";
import { messageOf } from "@/api/errors";
import type { Direction } from "./excerpt";
import { findMatch } from "./reading";
import { matching, type View } from "./view";

/** Step through the search matches of the whole log. `note` reports a pending search, no match, or an error. */
export function useMatches(jobId: string, view: View, onFound: (line: string) => void) {
  const [said, setSaid] = useState<{ view: View; note: string } | null>(null);
  const running = useRef<{ view: View; abort: AbortController } | null>(null);
  useEffect(
    () => () => {
      if (running.current?.view === view) running.current.abort.abort();
    },
    [view],
  );

  async function step(direction: Direction) {
    if (!view.search.text) return;
    running.current?.abort.abort();
    const abort = new AbortController();
    running.current = { view, abort };
    setSaid({ view, note: "Searching…" });
    try {
      const found = await findMatch(jobId, matching(view), view.place, direction, abort.signal);
      setSaid(found ? null : { view, note: `No ${direction === "forward" ? "newer" : "older"} match` });
      if (found) onFound(found.id);
    } catch (error) {
      if (!abort.signal.aborted) setSaid({ view, note: messageOf(error) });
    }
  }

  return { step, note: said?.view === view ? said.note : "" };
}
