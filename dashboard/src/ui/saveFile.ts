import { type Cell, toCsv } from "@/model/csv";

/** Make the browser download `content` as a file. */
export function saveFile(name: string, content: Blob) {
  const link = Object.assign(document.createElement("a"), { href: URL.createObjectURL(content), download: name });
  link.click();
  URL.revokeObjectURL(link.href);
}

export const saveCsv = (name: string, rows: readonly (readonly Cell[])[]) =>
  saveFile(name, new Blob([toCsv(rows)], { type: "text/csv" }));
