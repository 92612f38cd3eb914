import { expect, test } from "vitest";
import type { Value } from "../runs";
import { mostTelling } from "./telling";

const of = (params: Record<string, Value[]>) => mostTelling(new Map(Object.entries(params)));

test("a script among adapters does not push out what a sweep has varied", () => {
  const params = {
    accumulate: [1, 1, 1, 1, null],
    backend: ["gloo", "gloo", "gloo", "gloo", null],
    activation: ["relu", "gelu", "relu", "gelu", null],
    lr: [0.1, 0.1, 0.01, 0.001, 0.5],
    output: ["a", "b", "c", "d", "e"],
    warmup: [100, null, 100, null, null],
    width: [8, 8, 24, 24, null],
  };
  expect(of(params)).toEqual(["lr", "width", "activation", "warmup"]);
});

test("what little differs is shown", () => {
  expect(of({ model: ["a", "b", "c", "d"] })).toEqual(["model"]);
  expect(of({ a: [1, null], b: [2, null] })).toEqual(["a", "b"]);
  expect(of({})).toEqual([]);
});
