import { expect, test } from "vitest";
import { fewest, usesOf } from "./usageHistory";

test("idle projects are left out, and the smallest share a line", () => {
  const projects = [0, 1, 2, 3, 4, 5, 6, 7].map((n) => ({
    project: `p${n}`,
    slot_seconds: [3600 * n, 0],
    gpu_seconds: [0, 0],
  }));
  const history = { days: ["2026-01-01", "2026-01-02"], projects };
  expect(usesOf(history, "gpu")).toEqual([]);
  const lines = fewest(usesOf(history, "slot"));
  expect(lines.map(({ name }) => name)).toEqual(["p7", "p6", "p5", "p4", "p3", "2 others"]);
  expect(lines.at(-1)?.hours).toEqual([3, 0]);
});
