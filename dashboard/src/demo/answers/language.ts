// Parses run filters, such as `metrics.loss < 0.5 and tags.size = small`, and sort orders.
// Mirrors distroml/http/experiments.

import type { Schema } from "@/api/client";
import { ApiError } from "@/api/errors";
import { standing } from "@/model/statuses";
import { matcher } from "./query";

type Run = Schema["RunView"];
export type Value = string | number | boolean;
export interface Field {
  /** The field's canonical name, the same however its prefix is spelled. */
  key: string;
  isTime?: boolean;
  of(run: Run): Value | null;
  /** Parse a literal in a filter as a value of this field. */
  parse(text: string): Value;
}

const INVALID = 400;
const TIMES = ["created_at", "started_at", "finished_at"] as const;
const PLAIN = [
  ...["run_id", "job_id", "name", "project", "submitted_by", "outcome"],
  ...["restarts", "group", "notes", "duration_s", "step"],
] as const satisfies (keyof Run)[];
const ORDERS: Record<string, (order: number) => boolean> = {
  "<": (order) => order < 0,
  "<=": (order) => order <= 0,
  ">": (order) => order > 0,
  ">=": (order) => order >= 0,
};

class Scanner {
  #rest: string;

  constructor(
    readonly text: string,
    readonly parameter: string,
  ) {
    this.#rest = text.trim();
  }

  get hasEnded() {
    return this.#rest === "";
  }

  take(pattern: RegExp): string | undefined {
    const found = new RegExp(`^(?:${pattern.source})`, "i").exec(this.#rest)?.[0];
    if (found) this.#rest = this.#rest.slice(found.length).trimStart();
    return found;
  }

  expect(pattern: RegExp, what: string): string {
    return this.take(pattern) ?? this.fail(what);
  }

  fail(what: string): never {
    const place = this.text.trimEnd().length - this.#rest.length + 1;
    throw new ApiError(`${this.parameter}, at character ${place}: expected ${what}.`, INVALID, this.parameter);
  }

  /** Consume a bare word or a quoted string, in which a quote is escaped by doubling it. */
  word(pattern: RegExp, what: string): string {
    const quoted = this.take(/'(?:[^']|'')*'|"(?:[^"]|"")*"|`(?:[^`]|``)*`/);
    if (!quoted) return this.expect(pattern, what);
    return quoted.slice(1, -1).replaceAll(quoted.charAt(0).repeat(2), quoted.charAt(0));
  }

  value = () => this.word(/[^\s,()'"`<>=!]+/, "a value");

  field(): Field {
    const kind = this.take(/(metric|param|parameter|tag|attribute)s?\./)?.toLowerCase()[0];
    const what = "a field such as metrics.loss, params.lr, tags.data or status";
    const name = this.word(/[\w./@-]+/, what);
    const short = name.replace(/^(hyperparameters|resources)\./, "").replaceAll("-", "_");
    const field = { key: `${kind}.${name}`, parse: typed };
    if (kind === "m") return { ...field, of: (run) => own(run.metrics, name) };
    if (kind === "p") return { ...field, of: (run) => own(run.params, name) ?? own(run.params, short) };
    if (kind === "t") return { ...field, of: (run) => own(run.tags, name) };
    return attribute(name) ?? this.fail(what);
  }
}

const own = <T>(values: Record<string, T>, key: string) => (Object.hasOwn(values, key) ? values[key] : null) ?? null;

function attribute(key: string): Field | undefined {
  const field = { key, parse: ["status", "outcome"].includes(key) ? (text: string) => text.toUpperCase() : typed };
  if (key === "status") return { ...field, of: standing };
  if (key === "workers") return { ...field, of: (run) => run.world_size };
  if (key === "loss") return { ...field, of: (run) => own(run.metrics, run.loss_metric ?? "") };
  const time = TIMES.find((one) => one === key);
  if (time) return { key, isTime: true, parse: Date.parse, of: (run) => (run[time] ? Date.parse(run[time]) : null) };
  const plain = PLAIN.find((one) => one === key);
  return plain && { ...field, of: (run) => run[plain] };
}

/** Convert a numeric or boolean value to a number. Tags are strings, but "9" must sort before "10". */
function typed(value: Value): Value {
  if (typeof value !== "string") return Number(value);
  if (/^(true|false)$/i.test(value)) return Number(value.toLowerCase() === "true");
  return value.trim() && !Number.isNaN(Number(value)) ? Number(value) : value;
}

/** Compare two values. Return -1, 0 or 1, or NaN if one is a number and the other is text. */
function orderOf(left: Value, right: Value): number {
  const [a, b] = [typed(left), typed(right)];
  return typeof a === typeof b ? Number(a > b) - Number(a < b) : Number.NaN;
}

export function parseFilter(text: string): (run: Run) => boolean {
  const scanner = new Scanner(text, "filter");
  const conditions = scanner.hasEnded ? [] : [condition(scanner)];
  while (!scanner.hasEnded) {
    scanner.expect(/and\b/, "'and' or the end; text with spaces goes in quotes");
    conditions.push(condition(scanner));
  }
  return (run) => conditions.every((holds) => holds(run));
}

/** Parse one condition into a predicate. As in SQL, a run that lacks the field matches only `is null`. */
function condition(scanner: Scanner): (run: Run) => boolean {
  const field = scanner.field();
  if (scanner.take(/is\b/)) {
    const isPresent = Boolean(scanner.take(/not\b/));
    scanner.expect(/null\b/, "'null' or 'not null'");
    return (run) => (field.of(run) !== null) === isPresent;
  }
  const isNegated = Boolean(scanner.take(/not\b|!(?==)/));
  const test = testOf(scanner, field);
  return (run) => {
    const held = field.of(run);
    return held !== null && test(held) !== isNegated;
  };
}

function testOf(scanner: Scanner, field: Field): (held: Value) => boolean {
  if (scanner.take(/in\b/)) {
    scanner.expect(/\(/, "a list such as (0.1, 0.01)");
    const choices = [field.parse(scanner.value())];
    while (scanner.expect(/[,)]/, "',' or ')'") === ",") choices.push(field.parse(scanner.value()));
    return (held) => choices.some((one) => orderOf(held, one) === 0);
  }
  const like = scanner.take(/i?like\b/);
  if (like) {
    const matches = matcher(scanner.value(), "%_", like.toLowerCase() === "ilike");
    return (held) => matches(String(held));
  }
  const holds = ORDERS[scanner.expect(/[<>=]=?/, "one of =, !=, <, <=, >, >=, like, ilike, in, is null")];
  const value = field.parse(scanner.value());
  return (held) => (holds ? holds(orderOf(held, value)) : orderOf(held, value) === 0);
}

/** Parse a comma-separated list of fields. `sign` is -1 for a field to be sorted in descending order. */
export function parseFields(text: string, parameter: string): (Field & { sign: number })[] {
  const scanner = new Scanner(text, parameter);
  const fields = [];
  while (!scanner.hasEnded) {
    if (fields.length > 0) scanner.expect(/,/, "'asc', 'desc', a comma or the end");
    const [minus, field, direction] = [scanner.take(/-/), scanner.field(), scanner.take(/(asc|desc)\b/)];
    fields.push({ ...field, sign: minus || direction?.toLowerCase() === "desc" ? -1 : 1 });
  }
  return fields;
}

export function parseSort(text: string): (a: Run, b: Run) => number {
  const orders = parseFields(text, "sort");
  return (a, b) => orders.map(({ of, sign }) => byValue(of(a), of(b), sign)).find(Boolean) ?? 0;
}

/** Compare two values for sorting. In either direction, numbers come first, then text, then nulls. */
export function byValue(a: Value | null, b: Value | null, sign = 1): number {
  const rank = (value: Value | null) => (value === null ? 2 : Number(typeof typed(value) === "string"));
  return rank(a) - rank(b) || (a === null || b === null ? 0 : sign * orderOf(a, b));
}
