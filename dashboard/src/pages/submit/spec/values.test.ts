import { expect, test } from "vitest";
import { Numeral, stringify } from "./json";
import { fromText, toText, withLooseNumber } from "./values";

const OPTION = ["boolean", "integer", "number", "string"];

test.each([
  ["1.0", OPTION, "1.0"],
  ["true", OPTION, "true"],
  ['"1"', OPTION, '"1"'],
  ["relu", OPTION, '"relu"'],
  ["1.10", ["string", "number"], '"1.10"'],
  ["null", ["integer", "null"], "null"],
  ["null", ["integer"], '"null"'],
  ["1e-", ["number"], '"1e-"'],
])("%s as one of %s is %s, and is shown as it was typed", (text, types, json) => {
  expect(stringify(fromText(text, types))).toBe(json);
  expect(toText(fromText(text, types), types)).toBe(text);
});

test("numbers may be written loosely, but not with a comma", () => {
  expect(withLooseNumber(".5", ["number"])).toEqual(new Numeral("0.5"));
  expect(withLooseNumber("+09007199254740993", ["integer"])).toEqual(new Numeral("9007199254740993"));
  expect(withLooseNumber("1,000", ["integer"])).toBe("1,000");
  expect(withLooseNumber("007", OPTION)).toBe("007");
});
