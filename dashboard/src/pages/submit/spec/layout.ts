// Which fields the form shows, and where.

import { type JsonObject, valueAt } from "./json";
import { appliesTo, childrenOf, flattened, isSection, type Kind, type SpecField } from "./schema";

/** The fields shown first for each kind of job. Every other field of the schema is in a section below them. */
const COMMON: Record<Kind, string[]> = {
  scripts: ["script", "name", "project", "resources.workers", "resources.gpus_per_worker", "code", "dataset"],
  adapters: [
    ...[
      "name",
      "project",
      "framework",
      "model",
      "entrypoint",
      "dataset",
      "resources.workers",
      "resources.gpus_per_worker",
    ],
    ...["hyperparameters.lr", "hyperparameters.batch_size", "hyperparameters.epochs", "steps"],
  ],
};

export function commonFields(fields: readonly SpecField[], kind: Kind): SpecField[] {
  const all = flattened(fields);
  return COMMON[kind].flatMap((id) => all.filter((field) => field.id === id));
}

export interface View {
  kind: Kind;
  /** The specification to submit. A field set in it is shown even if it does not apply, so that it can be removed. */
  sent: JsonObject;
  search: string;
}

export function matches(field: SpecField, search: string): boolean {
  const text = `${field.id} ${field.description} ${field.choices?.join(" ") ?? ""}`.toLowerCase();
  return search
    .toLowerCase()
    .split(/\s+/)
    .every((word) => text.includes(word));
}

/** Return whether a field is shown in the sections below the common fields. */
export function isListed(field: SpecField, view: View): boolean {
  if (isSection(field)) return childrenOf(field).some((one) => isListed(one, view));
  const applies = appliesTo(field, view.kind) || valueAt(view.sent, field.path) !== undefined;
  return applies && !COMMON[view.kind].includes(field.id) && matches(field, view.search);
}
