// The draft of a job specification, and its reduction to the fields that are submitted.

import { isSame, type Json, type JsonObject, objectOf, type Path, valueAt, withValue } from "./json";
import { appliesTo, childrenOf, isOptional, isSection, type Kind, type SpecField } from "./schema";
import { withLooseNumber } from "./values";

export interface Draft {
  spec: JsonObject;
  /**
   * The values entered for the other kind of job.
   * They are not submitted, and return when that kind is chosen again.
   */
  otherKind: readonly (readonly [Path, Json])[];
}

/** The fields for which a fine-tune uses the Hugging Face Trainer's defaults, so even schema defaults must be sent. */
const OF_TRAINER = ["batch_size", "epochs", "lr", "optimizer", "clip_norm"].map((name) => `hyperparameters.${name}`);

export const kindOf = (spec: JsonObject): Kind => (typeof spec.get("script") === "string" ? "scripts" : "adapters");

/** Return a field's default in this specification, or undefined if only the node knows it. */
export function defaultOf(field: SpecField, spec: JsonObject): Json | undefined {
  if (field.id === "project") return undefined; // it depends on the caller
  if (field.id === "resources.nodes") return undefined; // writing 1 asks for one node
  if (field.id === "compression.enabled") return valueAt(spec, ["compression", "method"]) != null;
  if (OF_TRAINER.includes(field.id) && spec.get("huggingface") != null) return undefined;
  return field.default;
}

/** Drop the values that equal their defaults. Keep unknown fields, so that the node rejects them. */
export function withoutDefaults(fields: readonly SpecField[], spec: JsonObject, part = spec): JsonObject {
  const kept: JsonObject = new Map();
  for (const [name, written] of part) {
    const field = fields.find((one) => one.path.at(-1) === name);
    if (!field) {
      kept.set(name, written);
    } else if (isSection(field) && written instanceof Map) {
      const section = withoutDefaults(childrenOf(field), spec, written);
      if (section.size || isOptional(field)) kept.set(name, section);
    } else {
      const value = tidied(field, written);
      if (!isSame(value, defaultOf(field, spec))) kept.set(name, value);
    }
  }
  return kept;
}

function tidied({ shapes: [shape] }: SpecField, value: Json): Json {
  if (Array.isArray(value)) return value.filter((line) => line !== "");
  return shape.is === "scalar" ? withLooseNumber(value, shape.types) : value;
}

/** Reduce a job's stored specification, which has every field, to what a user would write. */
export function asWritten(fields: readonly SpecField[], stored: JsonObject): JsonObject {
  const nodes = ["resources", "nodes"];
  const isSpread = !isSame(valueAt(stored, nodes) ?? null, fieldAt(fields, nodes)?.default);
  // Whether one node was asked for is stored in `one_node`.
  return withoutDefaults(fields, isSpread ? stored : withValue(stored, nodes, undefined));
}

function fieldAt(fields: readonly SpecField[], [name, ...rest]: Path): SpecField | undefined {
  const field = fields.find((one) => one.path.at(-1) === name);
  return field && rest.length ? fieldAt(childrenOf(field), rest) : field;
}

/** Return the draft with one value changed. A cleared script stays as "", or the job would train the default model. */
export function changed(draft: Draft, path: Path, value: Json | undefined): Draft {
  const isScript = path.length === 1 && path[0] === "script";
  return { ...draft, spec: withValue(draft.spec, path, value === undefined && isScript ? "" : value) };
}

export function withKind(fields: readonly SpecField[], draft: Draft, kind: Kind): Draft {
  if (kind === kindOf(draft.spec)) return draft;
  const leaving = notFor(fields, draft.spec, kind);
  let spec = leaving.reduce((left, [path]) => withValue(left, path, undefined), draft.spec);
  if (kind === "scripts") spec = withValue(spec, ["script"], "");
  spec = draft.otherKind.reduce((all, [path, value]) => withValue(all, path, value), spec);
  return { spec, otherKind: leaving };
}

function notFor(fields: readonly SpecField[], spec: JsonObject, kind: Kind): (readonly [Path, Json])[] {
  return fields.flatMap((field) => {
    const value = valueAt(spec, field.path);
    if (value === undefined) return [];
    return appliesTo(field, kind) ? notFor(childrenOf(field), spec, kind) : [[field.path, value] as const];
  });
}

/** Count the values that are set at or below a field. */
export function countSet(field: SpecField, sent: JsonObject): number {
  const value = valueAt(sent, field.path);
  if (value === undefined) return 0;
  return objectOf(value).size && isSection(field)
    ? childrenOf(field).reduce((n, one) => n + countSet(one, sent), 0)
    : 1;
}
