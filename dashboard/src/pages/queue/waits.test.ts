import { expect, test } from "vitest";
import { needs, unnamed, wordingOf } from "./waits";

const wait = { kind: "slots" as const, reason: "", blocked_by: [], blocked_by_more: 0, blocked_by_others: false };
const job = { job_id: "job-1", name: "one", project: "vision", status: "RUNNING" as const, slots: 2 };

test("jobs that are not named follow those that are", () => {
  expect(unnamed(wait)).toBe("");
  expect(unnamed({ ...wait, kind: "behind", blocked_by_others: true })).toBe("a job of another project");
  expect(unnamed({ ...wait, blocked_by: [job], blocked_by_more: 3, blocked_by_others: true })).toBe(
    " and 3 more and jobs of other projects",
  );
});

test("an elastic job needs a range", () => {
  expect(needs({ workers: 8, min_workers: 2, gpus: true })).toBe("2 to 8 GPUs");
  expect(needs({ workers: 1, min_workers: 1, gpus: false })).toBe("1 slot");
});

test("a kind of a newer node is shown as it is", () => {
  expect(wordingOf("constructor").label).toBe("constructor");
});
