import { expect, test } from "vitest";
import { cellAfter, shadeOf } from "./heat";

test("only an idle node has no shade", () => {
  expect([0, 0.001, 0.2, 0.5, 1].map(shadeOf)).toEqual([0, 1, 1, 3, 5]);
});

test("keys stop at the edges", () => {
  const from = (cell: number, ...keys: string[]) => keys.map((key) => cellAfter(key, cell, 10, 4));
  expect(from(5, "ArrowLeft", "ArrowRight", "ArrowUp", "ArrowDown", "Home", "End")).toEqual([4, 6, 1, 9, 0, 9]);
  expect(from(0, "ArrowLeft", "ArrowUp", "Tab")).toEqual([0, 0, null]);
  expect(from(7, "ArrowDown")).toEqual([7]);
});
