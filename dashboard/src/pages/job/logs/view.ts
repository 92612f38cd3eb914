// Reads the state of the log view from the URL.

import type { Filter, Place } from "./reading";
import type { Search } from "./spans";

export const MAX_SEARCH_CHARACTERS = 256;
const MAX_RANK = 65_535;

export interface View {
  rank?: number;
  search: Search;
  /** Whether the lines that do not match are shown too. */
  inContext: boolean;
  wraps: boolean;
  place: Place;
}

export function viewOf(query: URLSearchParams): View {
  const rank = /^\d+$/.test(query.get("rank") ?? "") ? Number(query.get("rank")) : undefined;
  return {
    rank: rank !== undefined && rank <= MAX_RANK ? rank : undefined,
    search: { text: (query.get("q") ?? "").slice(0, MAX_SEARCH_CHARACTERS), matchCase: query.has("case") },
    inContext: query.has("context"),
    wraps: !query.has("nowrap"),
    place: { line: query.get("line") ?? undefined, at: query.get("at") ?? undefined, isStart: query.has("start") },
  };
}

/** The query parameter changes that clear the log position from the URL. */
export const NOWHERE = { line: null, at: null, start: null };

export const matching = ({ rank, search }: View): Filter =>
  search.text ? { rank, text: search.text, match_case: search.matchCase } : { rank };

export const shown = (view: View): Filter => (view.inContext ? { rank: view.rank } : matching(view));
