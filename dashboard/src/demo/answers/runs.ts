// Searches among the recorded runs.

import type { Schema } from "@/api/client";
import { isDone, standing } from "@/model/statuses";
import type { Recording } from "../recording";
import { parseFilter, parseSort } from "./language";
import { allowOnly, matcher, pageOf } from "./query";

type Run = Schema["RunView"];

const SELECTORS = ["status", "name", "project", "group", "tag"];
export const SEARCH = [
  ...SELECTORS,
  ...["filter", "search", "active", "submitted_by", "job_ids"],
  ...["sort", "columns", "offset", "limit", "cursor"],
];

/** Return the recorded runs that match the query's filters, newest first. */
export function selected(recording: Recording, query: URLSearchParams): Run[] {
  const statuses = query.getAll("status").flatMap((list) => list.toUpperCase().split(","));
  const isNamed = matcher(query.get("name") ?? "*", "*?");
  const hasTag = ({ tags }: Run, wanted: string) =>
    Object.entries(tags).some(([name, value]) => wanted === name || wanted === `${name}=${value}`);
  return recording
    .read<Schema["RunList"]>("/api/experiments")
    .runs.filter(
      (run) =>
        (statuses.length === 0 || statuses.includes(run.status) || statuses.includes(standing(run))) &&
        isNamed(run.name) &&
        run.project === (query.get("project") ?? run.project) &&
        run.group === (query.get("group") ?? run.group) &&
        run.submitted_by === (query.get("submitted_by") ?? run.submitted_by) &&
        query.get("active") !== String(isDone(run)) &&
        (query.get("job_ids")?.split(",").includes(run.job_id) ?? true) &&
        hasWords(run, query.get("search") ?? "") &&
        query.getAll("tag").every((wanted) => hasTag(run, wanted)),
    )
    .filter(parseFilter(query.get("filter") ?? ""));
}

function hasWords({ name, job_id, run_id, submitted_by, group, notes, tags }: Run, words: string): boolean {
  const named = Object.entries(tags).map((tag) => tag.join("="));
  const text = [name, job_id, run_id, submitted_by, group, notes, ...named].join(" ").toLowerCase();
  return words
    .toLowerCase()
    .split(/\s+/)
    .every((word) => text.includes(word));
}

/** Return one sorted page of the matching runs. Each run has all of its fields, regardless of `columns`. */
export function search(recording: Recording, query: URLSearchParams): Schema["RunList"] {
  allowOnly(query, ...SEARCH);
  const runs = selected(recording, query).sort(parseSort(query.get("sort") ?? ""));
  const { items, next_cursor } = pageOf(runs, query);
  return { runs: items, total: runs.length, next_cursor };
}

/** Return a handler for the list of jobs or of job summaries, which take the same parameters. */
export function listOf(path: string, member: string) {
  return (recording: Recording, query: URLSearchParams) => {
    allowOnly(query, ...SELECTORS, "evicted", "limit", "cursor");
    // No job was evicted: the recorded cluster is far below its job limit.
    const ids = query.get("evicted") === "true" ? [] : selected(recording, query).map((run) => run.job_id);
    const all = recording.read<Record<string, { job_id: string }[]>>(path);
    const { items, next_cursor } = pageOf(all[member]?.filter((one) => ids.includes(one.job_id)) ?? [], query);
    return { ...all, [member]: items, next_cursor };
  };
}
