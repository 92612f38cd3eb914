import { expect, test } from "vitest";
import type { Value } from "../runs";
import { axisOf, shortened } from "./axis";

test.each<[Value[], string]>([
  [[1e-5, 1e-4, 1e-3], "log"],
  [[8, 16, 32, 64, 128], "log"],
  [[1, 50, 100], "linear"],
  [[0, 1e-4, 1e-3, 1], "linear"],
  [[1, "auto"], "categories"],
  [[true, false], "categories"],
])("%j gets an axis that is %s", (values, kind) => {
  expect(axisOf(values).kind).toBe(kind);
});

test.each<[Value[]]>([
  [[0.1, 0.2, null, NaN, Infinity, -Infinity]],
  [[1, "1", null, "none", "a".repeat(11), "a".repeat(22)]],
  [[null, NaN]],
  [[7]],
])("each of %j has a place of its own", (values) => {
  const places = values.map(axisOf(values).at);
  expect(new Set(places).size).toBe(values.length);
  expect(places.every((place) => place >= 0 && place <= 1)).toBe(true);
});

test("long labels keep both ends", () => {
  expect(shortened("models/resnet-50", 9)).toBe("mode…t-50");
});
