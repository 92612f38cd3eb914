// JSON that keeps numbers as written. `JSON.parse` would round a seed above 2^53, and turn an option 1.0 into 1.

export class Numeral {
  constructor(readonly text: string) {}
}

export type Json = null | boolean | string | Numeral | Json[] | JsonObject;
/** A JSON object, held as a Map because users choose some of the keys. */
export type JsonObject = Map<string, Json>;
export type Path = readonly string[];

const STRING_OR_NUMBER = /"(?:[^"\\]|\\.)*"|-?\d[\d.eE+-]*/g;

/** Parse JSON, keeping each number's original text. Throw `SyntaxError` if it is invalid. */
export function parse(text: string): Json {
  JSON.parse(text); // for an error with the right position
  // Pass numbers through `JSON.parse` as strings. The prefix "n" or "s" tells them from real strings.
  const marked = text.replace(STRING_OR_NUMBER, (token) => (token[0] === '"' ? `"s${token.slice(1)}` : `"n${token}"`));
  return unmarked(JSON.parse(marked));
}

function unmarked(value: unknown): Json {
  if (typeof value === "string") return value[0] === "n" ? new Numeral(value.slice(1)) : value.slice(1);
  if (value === null || typeof value === "boolean") return value;
  if (Array.isArray(value)) return value.map(unmarked);
  return new Map(Object.entries(value as object).map(([name, one]) => [name.slice(1), unmarked(one)]));
}

/** Serialize a value as indented JSON, or on one line if `indent` is null. */
export function stringify(value: Json, indent: string | null = ""): string {
  if (value instanceof Numeral) return value.text;
  if (value === null || typeof value !== "object") return JSON.stringify(value);
  const inner = indent === null ? null : `${indent}  `;
  const [open, close, parts] = Array.isArray(value)
    ? ["[", "]", value.map((one) => stringify(one, inner))]
    : ["{", "}", [...value].map(([name, one]) => `${JSON.stringify(name)}: ${stringify(one, inner)}`)];
  if (inner === null || !parts.length) return `${open}${parts.join(", ")}${close}`;
  return `${open}\n${inner}${parts.join(`,\n${inner}`)}\n${indent}${close}`;
}

export const objectOf = (value: Json | undefined): JsonObject => (value instanceof Map ? value : new Map());

export function valueAt(value: Json | undefined, path: Path): Json | undefined {
  return path.reduce((above, name) => objectOf(above).get(name), value);
}

/** Return a copy of `object` with `path` set to `value`, or removed if `value` is undefined. */
export function withValue(object: JsonObject, [name = "", ...rest]: Path, value: Json | undefined): JsonObject {
  const below = object.get(name);
  if (value === undefined && valueAt(below, rest) === undefined) return object;
  const changed = rest.length ? withValue(objectOf(below), rest, value) : value;
  const copy = new Map(object);
  if (changed === undefined) copy.delete(name);
  else copy.set(name, changed);
  return copy;
}

export function isSame(one: Json, other: Json | undefined): boolean {
  if (other === undefined) return false;
  if (one instanceof Numeral && other instanceof Numeral) return Number(one.text) === Number(other.text);
  return stringify(one) === stringify(other);
}
