import { expect, test } from "vitest";
import type { Names } from "./fields";
import { accepted, placeOfError, suggestionsAt } from "./suggestions";

const NAMES: Names = {
  metrics: [{ name: "f1 score", field: 'metrics."f1 score"', runs: 2, values: [] }],
  params: [{ name: "model", field: "params.model", runs: 2, values: ["'a and b'", "'vit'"] }],
  tags: [],
  runs: 2,
  complete: true,
};

test.each([
  ["f1", ['metrics."f1 score"']],
  ['metrics."f1 s', ['metrics."f1 score"']],
  ["params.model is", ["is null", "is not null"]],
  ["params.model=", ["'a and b'", "'vit'"]],
  ["params.model in ('a and b', v", ["'vit'"]],
  ["params.model in ('vit' ", []],
  ["params.model = 'a and b' ", ["and"]],
  ["loss < 1 AND mod", ["params.model"]],
  ["status = fai", ["failed"]],
  ["status = failed", []],
])("after %s", (before, texts) => {
  expect(suggestionsAt(before, NAMES).items.map(({ text }) => text)).toEqual(texts);
});

test("a suggestion replaces the word at the cursor, and nothing else", () => {
  expect(accepted("mod = 1", 0, 2, "params.model")).toEqual({ text: "params.model = 1", cursor: 13 });
  expect(accepted("loss 1", 5, 5, "<").text).toBe("loss < 1");
});

test("an error is marked where the node means it", () => {
  expect(placeOfError("filter, at character 12: no 'or'.\n  …", "name = '😀' or b")).toEqual({
    what: "no 'or'.",
    before: "name = '😀' ",
    wrong: "or",
    after: " b",
  });
});
