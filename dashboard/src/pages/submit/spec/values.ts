// Converts between values and input text. Text that fits no type stays a string, and the node reports the error.

import { type Json, Numeral, parse, stringify } from "./json";

const LOOSE_NUMBER = /^[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?$/i;

function fits(value: Json, types: readonly string[]): boolean {
  if (value instanceof Numeral) return types.includes("number") || types.includes("integer");
  if (value instanceof Map) return types.includes("object");
  return types.includes(value === null ? "null" : Array.isArray(value) ? "array" : typeof value);
}

/**
 * Parse an input's text as one of `types`.
 * If "string" is the first type, as for environment variables, keep the text: 1.10 must not become 1.1.
 */
export function fromText(text: string, types: readonly string[]): Json {
  if (types[0] === "string") return text;
  try {
    const value = parse(text);
    return fits(value, types) ? value : text;
  } catch {
    return text;
  }
}

/** Format a value for an input. Quote a string that would otherwise be parsed as something else. */
export function toText(value: Json | undefined, types: readonly string[]): string {
  if (value === undefined || (value === null && types[0] === "string")) return "";
  if (typeof value !== "string") return stringify(value, null);
  return types.includes("string") && fromText(value, types) !== value ? JSON.stringify(value) : value;
}

/** Convert text such as .5 or +3, which people write but JSON forbids, to a number, unless `types` allows strings. */
export function withLooseNumber(value: Json, types: readonly string[]): Json {
  if (typeof value !== "string" || types.includes("string") || !LOOSE_NUMBER.test(value.trim())) return value;
  const digits = value.trim().replace(/^\+/, "");
  return new Numeral(/^-?\d+$/.test(digits) ? String(BigInt(digits)) : String(Number(digits)));
}
