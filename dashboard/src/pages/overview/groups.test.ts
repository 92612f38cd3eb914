import { expect, test } from "vitest";
import { groupsOf, type Item, totalOf } from "./groups";

test("items are grouped by kind, also one that this page does not know", () => {
  const items = ["job_failed", "new_check", "job_failed"].map((kind) => ({ kind }) as Item);
  const list = { items, omitted: { job_failed: 7 }, cluster_checked: true };
  expect(groupsOf(list).map(({ title, items, omitted }) => [title, items.length, omitted])).toEqual([
    ["Failed", 2, 7],
    ["New check", 1, 0],
  ]);
  expect(totalOf(list)).toBe(10);
});
