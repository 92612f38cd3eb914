import { expect, test } from "vitest";
import { ranksInWords, type Worker } from "./sentences";
import { stragglersOf } from "./stragglers";

/** Build a job from per-rank timings, with two ranks on each node. Faster ranks idle until the slowest is done. */
function job(compute: number[], data = compute.map(() => 0.01), communication_s = 0.02) {
  const own = compute.map((seconds, rank) => seconds + (data[rank] ?? 0));
  const workers = compute.map((compute_s, rank): Worker => {
    const idle_s = Math.max(...own) - (own[rank] ?? 0);
    const step_s = Math.max(...own) + communication_s;
    const timing = { step_s, data_s: data[rank] ?? 0, compute_s, communication_s, idle_s };
    return { rank, node: `n${rank >> 1}`, pid: 1, phase: "TRAINING", step: 9, timing } as Worker;
  });
  return { workers, world_size: workers.length, layout: null };
}

test("a slow rank is named with its node and what is slow", () => {
  expect(stragglersOf(job([0.1, 0.1, 0.5, 0.1]))).toEqual({
    ranks: [2],
    isSevere: true,
    sentence:
      "Rank 2 on node n1 is a straggler: computing takes 500 ms a step there, and 100 ms elsewhere. " +
      "The other ranks are idle for 75 % of each step.",
  });
  expect(stragglersOf(job([0.1, 0.1], [0.3, 0.01]))?.sentence).toContain("getting data takes 300 ms");
});

test("most ranks may be slow", () => {
  expect(stragglersOf(job([0.1, 0.1, 0.4, 0.4, 0.4, 0.4]))?.sentence).toMatch(/^Ranks 2–5 on nodes n1, n2 are/);
});

test.each([
  ["no ranks", job([])],
  ["one rank", job([0.5])],
  ["small differences", job([0.1, 0.11, 0.12, 0.1])],
  ["jitter of short steps", job([0.001, 0.0025], [0, 0], 0)],
  ["steps that are mostly communication", job([0.01, 0.05], [0, 0], 2)],
  ["no time at all", job([0, 0], [0, 0], 0)],
])("%s: no straggler", (_, one) => expect(stragglersOf(one)).toBeNull());

test("old times of a rank that does not train say nothing", () => {
  const one = job([0.1, 0.5]);
  const workers = one.workers.map((worker) => (worker.rank ? { ...worker, phase: "PARKED" } : worker));
  expect(stragglersOf({ ...one, workers })).toBeNull();
});

test("no node is blamed for unequal work", () => {
  const shrunk = stragglersOf({ ...job([0.2, 0.1, 0.1]), world_size: 4 });
  expect(shrunk).toMatchObject({ isSevere: false, sentence: expect.stringContaining("3 ranks share the work of 4") });
  const layout = { strategy: "pipeline", mesh: { pipeline: 2 }, compression: null, holders: [], warning: "" };
  expect(stragglersOf({ ...job([0.1, 0.5]), layout })?.isSevere).toBe(false);
});

test("ranks in words", () => {
  expect(ranksInWords([7, 0, 1, 2, 4, 5])).toBe("ranks 0–2, 4, 5, 7");
  expect(ranksInWords(Array.from({ length: 512 }, (_, n) => 2 * n))).toBe("512 ranks");
});

test("a rank that idles holds nobody up, although it works longer than the fastest", () => {
  const found = stragglersOf(job([0.039, 0.032, 0.027, 0.146], [0.033, 0.034, 0.018, 0.02]));
  expect(found?.ranks).toEqual([3]);
  expect(found?.sentence).toContain("computing takes 146 ms a step there, and 32 ms elsewhere");
  expect(stragglersOf(job([0.1, 0.1, 0.3, 0.48, 0.5]))?.ranks).toEqual([3, 4]);
});

test("a slow rank is named where no rank waits for another", () => {
  const one = job([0.1, 0.1, 0.5]);
  const workers = one.workers.map((worker) => ({ ...worker, timing: { ...worker.timing, idle_s: 0 } }) as Worker);
  expect(stragglersOf({ ...one, workers })).toMatchObject({ ranks: [2], isSevere: false });
});
