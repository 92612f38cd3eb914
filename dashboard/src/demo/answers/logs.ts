// Serves pages, searches and downloads from a complete recorded log. A cursor is the number of lines before it.

import type { Schema } from "@/api/client";
import { notRecorded, type Recording } from "../recording";
import { allowOnly, numberIn } from "./query";

type Page = Schema["LogPageView"];
type Line = Page["lines"][number];

const FILTERS = ["rank", "text", "match_case", "since", "until"];

const wholeOf = (recording: Recording, jobId: string) =>
  recording.read<Page>(`/api/jobs/${jobId}/logs/lines?direction=forward`);

function filterOf(query: URLSearchParams): (line: Line) => boolean {
  const fold = (text: string) => (query.get("match_case") === "true" ? text : text.toLowerCase());
  const [rank, text] = [numberIn(query, "rank"), fold(query.get("text") ?? "")];
  const [since, until] = [Date.parse(query.get("since") ?? ""), Date.parse(query.get("until") ?? "")];
  // An omitted `since` or `until` is NaN, so comparisons with it are false.
  const isInTime = (at: number) => !(at < since || at >= until);
  return (one) => one.rank === (rank ?? one.rank) && fold(one.line).includes(text) && isInTime(Date.parse(one.at));
}

function startOf(lines: readonly Line[], query: URLSearchParams): number | null {
  if (query.has("line")) {
    const index = lines.findIndex(({ id }) => id === query.get("line"));
    if (index < 0) throw notRecorded("This line");
    return index;
  }
  if (query.has("at")) {
    const index = lines.findIndex(({ at }) => Date.parse(at) >= Date.parse(query.get("at") ?? ""));
    return index < 0 ? lines.length : index;
  }
  return numberIn(query, "cursor");
}

export function logPage(recording: Recording, query: URLSearchParams, jobId: string): Page {
  allowOnly(query, ...FILTERS, "direction", "cursor", "line", "at", "limit");
  const whole = wholeOf(recording, jobId);
  const [isForward, limit] = [query.get("direction") === "forward", numberIn(query, "limit") ?? 500];
  const start = startOf(whole.lines, query) ?? (isForward ? 0 : whole.lines.length);
  const ahead = (isForward ? whole.lines.slice(start) : whole.lines.slice(0, start).reverse()).filter(filterOf(query));
  const [lines, next] = [ahead.slice(0, limit), ahead[limit]];
  const end = next ? whole.lines.indexOf(next) + Number(!isForward) : isForward ? whole.lines.length : 0;
  const rank = numberIn(query, "rank");
  return {
    ...whole,
    lines: isForward ? lines : lines.reverse(),
    before: String(Math.min(start, end)),
    after: String(Math.max(start, end)),
    more: next !== undefined,
    kept_lines: whole.lines.filter((one) => one.rank === (rank ?? one.rank)).length,
  };
}

export function logText(recording: Recording, query: URLSearchParams, jobId: string): string {
  allowOnly(query, ...FILTERS);
  const lines = wholeOf(recording, jobId).lines.filter(filterOf(query));
  const heading = ({ generation }: Line, i: number) =>
    generation === lines[i - 1]?.generation ? "" : `--- generation ${generation} ---\n`;
  return lines.map((one, i) => `${heading(one, i)}${one.at} [${one.rank}] ${one.line}\n`).join("");
}
