// The fields of a job specification, read from the node's OpenAPI document.

import { type Json, type Path, parse } from "./json";

/** The part of JSON Schema that nodes use. */
export interface JsonSchema {
  $ref?: string;
  anyOf?: JsonSchema[];
  type?: string;
  title?: string;
  description?: string;
  default?: unknown;
  examples?: string[];
  properties?: Record<string, JsonSchema>;
  required?: string[];
  additionalProperties?: JsonSchema | boolean;
  minimum?: number;
  maximum?: number;
  exclusiveMinimum?: number;
  exclusiveMaximum?: number;
  "x-choices"?: string[];
  "x-scope"?: Kind | "both";
}

export type Schemas = Record<string, JsonSchema>;
export type Kind = "scripts" | "adapters";

/** One form that a field's value may take. `types` are JSON Schema types; for a map, the types of its values. */
export type Shape =
  | { is: "scalar"; types: string[]; range: string }
  | { is: "list" }
  | { is: "map"; types: string[] }
  | { is: "section"; title: string; fields: SpecField[] };

export interface SpecField {
  path: Path;
  /** The dotted path, as validation errors write it: `resources.workers`. */
  id: string;
  description: string;
  /** The schema's default value, or undefined if the field has none. */
  default: Json | undefined;
  isRequired: boolean;
  scope: Kind | "both";
  choices?: string[];
  examples?: string[];
  shapes: [Shape, ...Shape[]];
}

const ANY = ["boolean", "number", "string", "array", "object", "null"];
/** The magnitude from which hints omit a limit. Such limits only reflect the size of a machine word. */
const LEAST_UNTOLD_LIMIT = 1e9;

export function fieldsOf(schemas: Schemas): SpecField[] {
  const resolved = (schema: JsonSchema) =>
    schema.$ref ? (schemas[schema.$ref.split("/").at(-1) ?? ""] ?? {}) : schema;
  const optionsOf = (schema: JsonSchema) => (schema.anyOf ?? [schema]).map(resolved);

  function shapeOf(schema: JsonSchema, path: Path, nullable: boolean): Shape {
    if (schema.properties) return { is: "section", title: schema.title ?? "", fields: within(schema, path) };
    if (schema.type === "array") return { is: "list" };
    if (schema.type === "object") {
      const values = schema.additionalProperties;
      return {
        is: "map",
        types: typeof values === "object" ? optionsOf(values).flatMap((one) => one.type ?? ANY) : ANY,
      };
    }
    const types = schema.type ? [schema.type, ...(nullable ? ["null"] : [])] : ANY;
    return { is: "scalar", types, range: rangeOf(schema) };
  }

  function within(section: JsonSchema, above: Path): SpecField[] {
    return Object.entries(section.properties ?? {}).map(([name, schema]) => {
      const path = [...above, name];
      const options = optionsOf(schema);
      const [first = {}, ...others] = options.filter((one) => one.type !== "null");
      const shape = (one: JsonSchema) => shapeOf(one, path, options.length > others.length + 1);
      return {
        path,
        id: path.join("."),
        description: schema.description ?? first.description ?? "",
        default: schema.default === undefined ? undefined : parse(JSON.stringify(schema.default)),
        isRequired: section.required?.includes(name) ?? false,
        scope: schema["x-scope"] ?? "both",
        choices: schema["x-choices"],
        examples: schema.examples,
        shapes: [shape(first), ...others.map(shape)],
      };
    });
  }
  return within(schemas.JobSpec ?? {}, []);
}

function rangeOf({ minimum, maximum, exclusiveMinimum, exclusiveMaximum }: JsonSchema): string {
  const told = (n: number | undefined) =>
    n !== undefined && Math.abs(n) < LEAST_UNTOLD_LIMIT ? n.toLocaleString("en-US") : undefined;
  const [least, most, above, below] = [minimum, maximum, exclusiveMinimum, exclusiveMaximum].map(told);
  if (least && most) return `${least} to ${most}`;
  const parts = [
    least && `at least ${least}`,
    above && `above ${above}`,
    most && `at most ${most}`,
    below && `below ${below}`,
  ];
  return parts.filter(Boolean).join(", ");
}

/** Return a section's fields. Any other field has none, including one that may be either a name or a section. */
export const childrenOf = ({ shapes: [shape, other] }: SpecField): SpecField[] =>
  shape.is === "section" && !other ? shape.fields : [];

export const isSection = (field: SpecField) => childrenOf(field).length > 0;

/** Return whether a section is omitted unless the user enables it, such as `early_stopping`. */
export const isOptional = (field: SpecField) => field.default === null;

export const flattened = (fields: readonly SpecField[]): SpecField[] =>
  fields.flatMap((field) => [field, ...flattened(childrenOf(field))]);

export const appliesTo = (field: SpecField, kind: Kind): boolean =>
  isSection(field) ? childrenOf(field).some((one) => appliesTo(one, kind)) : [kind, "both"].includes(field.scope);

/** Return the innermost field that contains a validation error's location, such as `env.HOME` or `secrets[0]`. */
export function fieldNamed(fields: readonly SpecField[], place: string | null): SpecField | undefined {
  return flattened(fields).findLast(
    ({ id }) => place === id || place?.startsWith(`${id}.`) || place?.startsWith(`${id}[`),
  );
}
