export type Cell = string | number | boolean | null | undefined;

/** A spreadsheet would take such a text for a formula, also behind white space. */
const FORMULA = /^(\s*[=+\-@＝＋－＠]|[\t\r\n])/;

function field(cell: Cell): string {
  if (typeof cell !== "string") return cell == null ? "" : String(cell);
  return `"${(FORMULA.test(cell) ? `'${cell}` : cell).replaceAll('"', '""')}"`;
}

/** As in RFC 4180, with the byte order mark by which Excel knows UTF-8. Text stays text. */
export const toCsv = (rows: readonly (readonly Cell[])[]) =>
  `\ufeff${rows.map((row) => `${row.map(field).join(",")}\r\n`).join("")}`;
