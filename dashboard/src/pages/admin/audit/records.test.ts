import { expect, test } from "vitest";
import { type AuditRecord, csvOf, filtersOf } from "./records";

test("what an address has wrong or empty is no filter", () => {
  const filters = filtersOf(new URLSearchParams("who=+ci+&target=&outcome=maybe&since=2026-13-45"));
  expect(JSON.stringify(filters)).toBe('{"who":"ci"}');
  expect(filtersOf(new URLSearchParams("since=2026-03-01")).since).toBe(new Date(2026, 2, 1).toISOString());
});

test("the export has all pages", async () => {
  const rows = await csvOf(async (cursor) => ({
    records: [{ who: cursor ?? "first" } as AuditRecord],
    next_cursor: cursor ? null : "7",
  }));
  expect(rows.map((row) => row[1])).toEqual(["who", "first", "7"]);
});
