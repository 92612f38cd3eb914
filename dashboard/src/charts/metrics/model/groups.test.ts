import { expect, test } from "vitest";
import { groupsOf, matching } from "./groups";

test("the loss comes first, and numbers are in their order", () => {
  const classes = [10, 2, 1, 3, 4, 5].map((n) => `class_${n}`);
  expect(groupsOf(["val/top1", "step_time", "step_size", ...classes, "acc", "loss", "f0.5", "__proto__"])).toEqual([
    { prefix: "", names: ["loss", "__proto__", "acc", "f0.5", "step_size", "step_time"] },
    { prefix: "class_", names: [1, 2, 3, 4, 5, 10].map((n) => `class_${n}`) },
    { prefix: "val/", names: ["val/top1"] },
  ]);
  expect(groupsOf(["a/x", "train/loss"]).map(({ prefix }) => prefix)).toEqual(["train/", "a/"]);
});

test("a search takes words and alternatives, and no patterns", () => {
  const names = ["val/Loss", "train/loss", "lr (x)"];
  expect(matching(names, "loss VAL | (x |")).toEqual(["val/Loss", "lr (x)"]);
  expect(matching(names, " ")).toEqual(names);
});
