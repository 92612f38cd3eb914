// The part of a log held in memory: consecutive pages, added at one end and dropped at the other.

import type { Schema } from "@/api/client";

/** A line of a log. A report has only parts of a long one, and marks the first line of each. */
export type Line = Schema["LogPageLine"] & { follows_gap?: true };
export type LogPage = Schema["LogPageView"];
export type Direction = "backward" | "forward";

export const PAGE_LINES = 500;
export const MAX_LINES = 10_000;

type Part = Pick<LogPage, "before" | "after" | "lines">;

export interface Excerpt {
  parts: readonly Part[];
  lines: readonly Line[];
  before: string;
  after: string;
  hasOlder: boolean;
  hasNewer: boolean;
  /** The most recent response, kept for its line counts. */
  latest: LogPage;
}

/** Start an excerpt from one page. `isAtEdge` means that the page was read from the very start or end of the log. */
export function begin(page: LogPage, direction: Direction, isAtEdge: boolean): Excerpt {
  const [hasOlder, hasNewer] = direction === "backward" ? [page.more, !isAtEdge] : [!isAtEdge, page.more];
  return { parts: [page], lines: page.lines, before: page.before, after: page.after, hasOlder, hasNewer, latest: page };
}

export function extend(excerpt: Excerpt, page: LogPage, direction: Direction): Excerpt {
  const isForward = direction === "forward";
  // Ordered from the end where pages are dropped to the end where they are added.
  const parts: Part[] = isForward ? [...excerpt.parts] : excerpt.parts.toReversed();
  const last = parts.at(-1);
  if (last && last.lines.length + page.lines.length <= PAGE_LINES) {
    const [older, newer] = isForward ? [last, page] : [page, last];
    parts.splice(-1, 1, { before: older.before, after: newer.after, lines: [...older.lines, ...newer.lines] });
  } else parts.push(page);

  let count = excerpt.lines.length + page.lines.length;
  const isCut = count > MAX_LINES;
  while (count > MAX_LINES) count -= parts.shift()?.lines.length ?? count;
  if (!isForward) parts.reverse();
  return {
    parts,
    lines: page.lines.length ? parts.flatMap((part) => part.lines) : excerpt.lines,
    before: (parts.at(0) ?? page).before,
    after: (parts.at(-1) ?? page).after,
    hasOlder: isForward ? excerpt.hasOlder || isCut : page.more,
    hasNewer: isForward ? page.more : excerpt.hasNewer || isCut,
    latest: page,
  };
}

/** Return the ids of the lines that begin generations after the first. Ignore late lines of an earlier generation. */
export function restartsIn({ lines, hasOlder }: Pick<Excerpt, "lines" | "hasOlder">): Set<string> {
  const ids = new Set<string>();
  let newest = hasOlder ? (lines[0]?.generation ?? 1) : 1;
  for (const line of lines) {
    if (line.generation > newest) ids.add(line.id);
    newest = Math.max(newest, line.generation);
  }
  return ids;
}
