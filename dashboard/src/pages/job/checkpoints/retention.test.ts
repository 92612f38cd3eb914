import { expect, test } from "vitest";
import { type Checkpoint, reasonsToKeep } from "./retention";

const saved = (step: number, more: Partial<Checkpoint> = {}) =>
  ({ step, status: "COMMITTED", directory: `d${step}`, metric: null, finite: true, ...more }) as Checkpoint;

test("each rule of the policy gives its reason", () => {
  const checkpoints = [
    saved(100, { metric: 0.9 }),
    saved(200, { metric: 0.9 }),
    saved(1000),
    saved(1100, { refers_to: ["d100"] }),
    saved(1200, { metric: 1, finite: false }),
    saved(1300, { status: "CORRUPT" }),
  ];
  const policy = { keep_last: 2, keep_every_n_steps: 1000, keep_best: 1, best_metric: "accuracy", best_is: "max" };
  expect([...reasonsToKeep(checkpoints, policy).values()]).toEqual([
    ["best accuracy", "step 1,100 uses its files"],
    [],
    ["every 1,000 steps"],
    ["among the last 2", "last finite one"],
    ["newest"],
    [],
  ]);
});
