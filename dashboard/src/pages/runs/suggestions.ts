// Autocompletes filter expressions, and locates the errors that the API reports in them.

import { plural } from "@/model/format";
import { KINDS, type Names, QUOTED } from "./fields";

const MAX_SUGGESTIONS = 12;
const ATTRIBUTES = [
  ...["name", "status", "loss", "step", "group", "notes", "project", "submitted_by", "workers", "restarts"],
  ...["duration_s", "created_at", "started_at", "finished_at", "job_id", "run_id"],
];
const OPERATORS = ["=", "!=", "<", "<=", ">", ">=", "in (", "like", "ilike", "is null", "is not null"];
const STATUSES = ["queued", "running", "recovering", "paused", "completed", "failed", "stopped", "cancelled"];
const TOKEN = new RegExp(`[<>=!]+|[(),]|(?:${QUOTED.source}|[^\\s<>=!(),])+`, "g");
const BEFORE_A_VALUE = /^([<>=!]+|[(,]|i?like)$/i;

export interface Suggestion {
  text: string;
  hint?: string;
}

/** Return completions for the text before the cursor. `from` is the start of the word that they replace. */
export function suggestionsAt(before: string, names: Names | undefined): { from: number; items: Suggestion[] } {
  const tokens = [...before.matchAll(TOKEN)];
  const last = tokens.at(-1);
  const typed = last && last.index + last[0].length === before.length && !/^[<>=!(),]/.test(last[0]) ? last[0] : "";
  const done = tokens.slice(0, typed ? -1 : undefined).map(([token]) => token);
  const condition = done.slice(done.findLastIndex((token) => /^and$/i.test(token)) + 1);
  const wanted = plain(typed);
  const matching = candidates(condition, names).filter(({ text }) => plain(text).includes(wanted));
  const rank = ({ text }: Suggestion) => Number(!plain(text).startsWith(wanted) && !plain(text).includes(`.${wanted}`));
  const items = matching.filter(({ text }) => text !== typed).sort((a, b) => rank(a) - rank(b));
  return { from: before.length - typed.length, items: items.slice(0, MAX_SUGGESTIONS) };
}

const plain = (text: string) => text.toLowerCase().replace(/['"`]/g, "");

function candidates([field, ...rest]: string[], names: Names | undefined): Suggestion[] {
  const known = KINDS.flatMap((kind) => names?.[kind] ?? []);
  const bare = (texts: string[]) => texts.map((text) => ({ text }));
  if (field === undefined) {
    return [...known.map((one) => ({ text: one.field, hint: plural(one.runs, "run") })), ...bare(ATTRIBUTES)];
  }
  const last = rest.at(-1);
  if (last === undefined) return bare(OPERATORS);
  if (BEFORE_A_VALUE.test(last)) {
    return bare(field === "status" ? STATUSES : (known.find((one) => one.field === field)?.values ?? []));
  }
  const isOpen = /^(is|not|in)$/i.test(last) || (rest.includes("(") && last !== ")");
  return isOpen ? [] : bare(["and"]);
}

/** Replace the word at the cursor with a suggestion. Return the new text, and the cursor after the suggestion. */
export function accepted(text: string, from: number, cursor: number, suggestion: string) {
  const head = text.slice(0, from) + suggestion + (suggestion.endsWith("(") ? "" : " ");
  const tail = text.slice(cursor).replace(from < cursor ? /^[^\s<>=!(),]*\s?/ : /^\s/, "");
  return { text: head + tail, cursor: head.length };
}

/** Parse the API's error message and split the filter around the offending word. Return null without a position. */
export function placeOfError(message: string, filter: string) {
  const [, at, what] = /^filter, at character (\d+): (.*)/.exec(message) ?? [];
  if (at === undefined || what === undefined) return null;
  const characters = [...filter]; // the node counts code points
  const [, wrong = "", after = ""] = /^(\S*)(.*)/s.exec(characters.slice(Number(at) - 1).join("")) ?? [];
  return { what, before: characters.slice(0, Number(at) - 1).join(""), wrong, after };
}
