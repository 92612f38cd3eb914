// Between a value and its text in an input. Text that fits no type stays text: the node then says what is wrong with it.

import { type Json, Numeral, parse, stringify } from "./json";

const LOOSE_NUMBER = /^[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?$/i;

function fits(value: Json, types: readonly string[]): boolean {
  if (value instanceof Numeral) return types.includes("number") || types.includes("integer");
  if (value instanceof Map) return types.includes("object");
  return types.includes(value === null ? "null" : Array.isArray(value) ? "array" : typeof value);
}

/** Where text is the first of the types, as for environment variables, all is text: 1.10 must not become 1.1. */
export function fromText(text: string, types: readonly string[]): Json {
  if (types[0] === "string") return text;
  try {
    const value = parse(text);
    return fits(value, types) ? value : text;
  } catch {
    return text;
  }
}

/** A string that would be read as something else gets quotes. */
export function toText(value: Json | undefined, types: readonly string[]): string {
  if (value === undefined || (value === null && types[0] === "string")) return "";
  if (typeof value !== "string") return stringify(value, null);
  return types.includes("string") && fromText(value, types) !== value ? JSON.stringify(value) : value;
}

/** People write .5 and +3, which JSON does not have. */
export function withLooseNumber(value: Json, types: readonly string[]): Json {
  if (typeof value !== "string" || types.includes("string") || !LOOSE_NUMBER.test(value.trim())) return value;
  const digits = value.trim().replace(/^\+/, "");
  return new Numeral(/^-?\d+$/.test(digits) ? String(BigInt(digits)) : String(Number(digits)));
}
