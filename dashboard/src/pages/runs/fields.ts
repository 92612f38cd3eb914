// Field names for filters, sort orders and columns, in the API's syntax: `status`, `metrics.loss`, `params."a, b"`.

import type { Schema } from "@/api/client";
import { metricsOf } from "@/model/metrics";

export type Run = Schema["RunView"];
export type Names = Schema["FieldNames"];
export type Value = string | number | boolean;

export const KINDS = ["metrics", "params", "tags"] as const;
export type Kind = (typeof KINDS)[number];

export const QUOTED = /'(?:[^']|'')*'?|"(?:[^"]|"")*"?|`(?:[^`]|``)*`?/;
const ITEM = new RegExp(`(?:${QUOTED.source}|[^,])+`, "g");

/** Split a comma-separated list of fields. Quoted names may contain commas. */
export const splitFields = (list: string) => (list.match(ITEM) ?? []).map((item) => item.trim()).filter(Boolean);

/** Split a field such as `metrics.loss` into kind and name. Return null for a built-in field such as `status`. */
export function namedBy(field: string): { kind: Kind; name: string } | null {
  const kind = KINDS.find((one) => field.startsWith(`${one}.`));
  if (!kind) return null;
  const name = field.slice(kind.length + 1);
  const quote = /^['"`]/.exec(name)?.[0];
  return { kind, name: quote ? name.slice(1, -1).replaceAll(quote + quote, quote) : name };
}

/** Return a run's metric, parameter or tag, or undefined if it has none, even for a name such as `constructor`. */
export function valueIn(run: Run, kind: Kind, name: string): Value | undefined {
  if (!Object.hasOwn(run[kind], name)) return undefined;
  return run[kind][name] ?? metricsOf(run).get(name);
}

export const lossOf = (run: Run) => (run.loss_metric === null ? undefined : metricsOf(run).get(run.loss_metric));
