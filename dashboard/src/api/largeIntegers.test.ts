import { expect, test } from "vitest";
import { withLargeIntegersAsText } from "./largeIntegers";

test("only integers that would be rounded become text", () => {
  const json = String.raw`{"a":[9007199254740991,9007199254740993,-9007199254740993],
    "b":[10000000000000000.0,1e20,0.12345678901234567],"c":"\":12345678901234567890,\\"}`;
  expect(JSON.parse(withLargeIntegersAsText(json))).toEqual({
    a: [9007199254740991, "9007199254740993", "-9007199254740993"],
    b: [1e16, 1e20, 0.12345678901234566],
    c: '":12345678901234567890,\\',
  });
});
