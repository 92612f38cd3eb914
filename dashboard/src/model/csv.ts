import { isLargeInteger } from "@/api/largeIntegers";

export type Cell = string | number | bigint | boolean | null | undefined;

/** A spreadsheet would take such a text for a formula, also behind white space. */
const FORMULA = /^(\s*[=+\-@＝＋－＠]|[\t\r\n])/;

function field(cell: Cell): string {
  if (typeof cell !== "string") return cell == null ? "" : String(cell);
  return `"${(FORMULA.test(cell) ? `'${cell}` : cell).replaceAll('"', '""')}"`;
}

/** A large integer arrives as text, whose minus sign would count as the start of a formula. */
export const parameterCell = (value: Cell) =>
  typeof value === "string" && isLargeInteger(value) ? BigInt(value) : value;

/** As in RFC 4180, with the byte order mark by which Excel knows UTF-8. Text stays text. */
export const toCsv = (rows: readonly (readonly Cell[])[]) =>
  `\ufeff${rows.map((row) => `${row.map(field).join(",")}\r\n`).join("")}`;
