// The API requests of the logs tab.

import { dataOf, http } from "@/api/client";
import { ApiError } from "@/api/errors";
import { onNode } from "@/api/location";
import type { paths } from "@/api/schema";
import { begin, type Direction, type Excerpt, extend, type Line, PAGE_LINES } from "./excerpt";

type Query = NonNullable<paths["/api/jobs/{job_id}/logs/lines"]["get"]["parameters"]["query"]>;

export interface Filter {
  rank?: number;
  text?: string;
  match_case?: boolean;
}

/** A position in the log: a line id, a time or the start. With no field set, the end of the log. */
export interface Place {
  line?: string;
  at?: string;
  isStart?: boolean;
}

export interface Opened {
  excerpt: Excerpt;
  /** The id of the line at the requested position. */
  target?: string;
  /** The reason why the log was opened at its end instead of the requested position. */
  refusal?: string;
}

export function readPage(job_id: string, query: Query, signal: AbortSignal) {
  const params = { path: { job_id }, query: { limit: PAGE_LINES, ...query } };
  return dataOf(http.GET("/api/jobs/{job_id}/logs/lines", { params, signal }));
}

export async function open(jobId: string, filter: Filter, place: Place, signal: AbortSignal): Promise<Opened> {
  const read = (query: Query) => readPage(jobId, { ...filter, ...query }, signal);
  if (place.isStart) return { excerpt: begin(await read({ direction: "forward" }), "forward", true) };
  if (!place.line && !place.at) return { excerpt: begin(await read({}), "backward", true) };
  try {
    const later = await read({ direction: "forward", ...(place.line ? { line: place.line } : { at: place.at }) });
    const earlier = await read({ cursor: later.before });
    const target = later.lines.at(0) ?? earlier.lines.at(-1);
    return { excerpt: extend(begin(later, "forward", false), earlier, "backward"), target: target?.id };
  } catch (error) {
    if (!(error instanceof ApiError && (error.field === "line" || error.field === "at"))) throw error;
    const refusal =
      error.status === 404 ? error.message : `The ${place.line ? "line" : "time"} in this link is not valid.`;
    return { ...(await open(jobId, filter, {}, signal)), refusal };
  }
}

/** Find the nearest match in `direction` from a line or a time; without either, the log's last or first match. */
export async function findMatch(
  jobId: string,
  filter: Filter,
  { line, at }: Place,
  direction: Direction,
  signal: AbortSignal,
): Promise<Line | undefined> {
  const isForward = direction === "forward";
  for (let place: Query = line ? { line } : { at }; ;) {
    const page = await readPage(jobId, { ...filter, ...place, direction, limit: isForward ? 2 : 1 }, signal);
    const found = page.lines.find((one) => one.id !== line);
    if (found || !page.more) return found;
    place = { cursor: isForward ? page.after : page.before };
  }
}

export function downloadAddress(jobId: string, filter: Filter): string {
  const given = Object.entries(filter).flatMap(([name, value]) => (value === undefined ? [] : [[name, `${value}`]]));
  return onNode(`/api/jobs/${jobId}/logs/download${given.length ? `?${new URLSearchParams(given)}` : ""}`);
}
