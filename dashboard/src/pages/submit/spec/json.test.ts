import { expect, test } from "vitest";
import { objectOf, parse, stringify, withValue } from "./json";

test.each([
  '{"seed": 9223372036854775807, "scale": 1.0, "lr": -1e-07}',
  '{"__proto__": {"2": "a \\"1\\" \\\\", "1": ["n1", "s", ""]}, "on": true, "off": null}',
  '{"empty": {}, "none": []}',
])("%s stays as it was written", (text) => {
  expect(stringify(parse(text), null)).toBe(text);
  expect(stringify(parse(stringify(parse(text))), null)).toBe(text);
});

test("what is no JSON is refused", () => {
  for (const text of ["", "{1: 2}", "01", '{"a": 1,}']) expect(() => parse(text)).toThrow(SyntaxError);
});

test("a value is set and removed in a copy", () => {
  const before = objectOf(parse('{"a": {"b": 1}}'));
  expect(stringify(withValue(before, ["c", "d"], "x"), null)).toBe('{"a": {"b": 1}, "c": {"d": "x"}}');
  expect(stringify(withValue(before, ["a", "b"], undefined), null)).toBe('{"a": {}}');
  expect(withValue(before, ["c", "d"], undefined)).toBe(before);
  expect(stringify(before, null)).toBe('{"a": {"b": 1}}');
});
