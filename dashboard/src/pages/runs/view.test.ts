import { expect, test } from "vitest";
import { namedBy, splitFields } from "./fields";
import { choiceOf, nextSort, savedQuery, sortedBy, viewOf } from "./view";

const view = (query: string) => viewOf(new URLSearchParams(query), true);

test("names may hold commas and quotes", () => {
  const fields = splitFields('status, metrics."top ""5"", val",,params.a.b');
  expect(fields.map(namedBy)).toEqual([
    null,
    { kind: "metrics", name: 'top "5", val' },
    { kind: "params", name: "a.b" },
  ]);
});

test("an address chooses runs", () => {
  expect(choiceOf(view("status=active&mine=1"), "ci")).toMatchObject({ active: true, submitted_by: "ci" });
  expect(choiceOf(view("status=finished"), "ci")).toMatchObject({ active: false, status: undefined });
  expect(choiceOf(view("status=FAILED"), "ci")).toMatchObject({ active: undefined, status: ["failed"] });
  expect(view("columns=name").columns).toEqual([]);
  expect(["x", "-3", "2.5", "1e9"].map((page) => view(`page=${page}`).page)).toEqual([1, 1, 2, 400]);
});

test("a saved view keeps neither page nor selection", () => {
  expect(savedQuery(new URLSearchParams("sort=loss&page=2&selected=a&status=failed"))).toBe("status=failed&sort=loss");
});

test("a heading sorts up, down, and not at all", () => {
  expect(["", "loss", "-loss"].map((sort) => nextSort(sort, "loss"))).toEqual(["loss", "-loss", ""]);
  expect(["", "created_at"].map((sort) => nextSort(sort, "created_at"))).toEqual(["created_at", ""]);
  expect(sortedBy("metrics.top DESC, name")).toEqual({ field: "metrics.top", descending: true });
});
