import { expect, test } from "vitest";
import { withoutDefaults } from "./draft";
import { objectOf, parse, stringify } from "./json";
import { isListed } from "./layout";
import { fieldNamed, fieldsOf } from "./schema";

const FIELDS = fieldsOf({
  JobSpec: {
    properties: {
      future: { anyOf: [{ $ref: "#/components/schemas/Future" }, { type: "null" }], default: null },
      secrets: { type: "array", default: [] },
    },
  },
  Future: {
    properties: { share: { type: "number", exclusiveMinimum: 0, maximum: 1, default: 0.5, "x-scope": "adapters" } },
  },
});

test("a field that the page has never heard of is offered, to the jobs that it is for", () => {
  const share = fieldNamed(FIELDS, "future.share");
  expect(share?.shapes).toEqual([{ is: "scalar", types: ["number"], range: "above 0, at most 1" }]);
  const listed = (kind: "scripts" | "adapters") =>
    FIELDS.filter((field) => isListed(field, { kind, sent: new Map(), search: "" })).map(({ id }) => id);
  expect([listed("scripts"), listed("adapters")]).toEqual([["secrets"], ["future", "secrets"]]);
});

test("a refusal belongs to the innermost field that it names", () => {
  const named = ["secrets[2]", "future.other", "futures", null].map((place) => fieldNamed(FIELDS, place)?.id);
  expect(named).toEqual(["secrets", "future", undefined, undefined]);
});

test("an optional section stays even if all in it is default", () => {
  const spec = objectOf(parse('{"future": {"share": 0.50}, "secrets": [""], "unknown": 1}'));
  expect(stringify(withoutDefaults(FIELDS, spec), null)).toBe('{"future": {}, "unknown": 1}');
});
