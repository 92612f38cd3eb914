import { isLargeInteger } from "@/api/largeIntegers";

export type Cell = string | number | bigint | boolean | null | undefined;

/** The pattern of text that a spreadsheet would treat as a formula, even after leading white space. */
const FORMULA = /^(\s*[=+\-@＝＋－＠]|[\t\r\n])/;

function field(cell: Cell): string {
  if (typeof cell !== "string") return cell == null ? "" : String(cell);
  return `"${(FORMULA.test(cell) ? `'${cell}` : cell).replaceAll('"', '""')}"`;
}

/** Convert a parameter to a cell. A large integer arrives as a string, whose minus sign would look like a formula. */
export const parameterCell = (value: Cell) =>
  typeof value === "string" && isLargeInteger(value) ? BigInt(value) : value;

/** Format rows as RFC 4180 CSV, with a byte order mark so that Excel detects UTF-8. Text never becomes a formula. */
export const toCsv = (rows: readonly (readonly Cell[])[]) =>
  `\ufeff${rows.map((row) => `${row.map(field).join(",")}\r\n`).join("")}`;
