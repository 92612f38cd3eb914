import { expect, test } from "vitest";
import { blamedRank, fatalOf, outputOf } from "./events";
import type { Incident } from "./past";

test("an incident from which a job recovered is not why it failed", () => {
  const incidents = [{ number: 1, generation: 1 }] as Incident[];
  expect(fatalOf({ status: "FAILED", generation: 1 }, incidents)).toBe(incidents[0]);
  expect(fatalOf({ status: "FAILED", generation: 2 }, incidents)).toBeUndefined();
  expect(fatalOf({ status: "CANCELLED", generation: 1 }, incidents)).toBeUndefined();
});

test("nor is an anomaly after which it trained on", () => {
  const incidents = [{ number: 1, generation: 1, ends_generation: false }] as Incident[];
  expect(fatalOf({ status: "FAILED", generation: 1 }, incidents)).toBeUndefined();
});

test("output is the traceback, else the last lines as a terminal left them", () => {
  const cause = { kind: "exit", last_lines: ["1%\r\x1b[1;31m99%\x1b[0m\r", "a\tb\u202e"] } as Incident["cause"];
  expect(outputOf(cause)).toEqual(["99%", "a\tb\ufffd"]);
  expect(outputOf({ ...cause, traceback: "Traceback\nError\n" })).toEqual(["Traceback", "Error"]);
});

test("the lanes blame whom the verdict blames", () => {
  const hang = (ranks: number[]) => ({ kind: "hang" as const, summary: "", ranks });
  expect([hang([2, 0]), hang([3]), hang([]), null].map((verdict) => blamedRank(0, verdict))).toEqual([0, 3, null, 0]);
});
