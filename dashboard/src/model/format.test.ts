import { expect, test } from "vitest";
import { bytes, duration, figure } from "./format";

test.each([
  [0, "0"],
  [0.000123456, "1.23e-4"],
  [0.123456, "0.1235"],
  [1234.56, "1,235"],
  [Number.NaN, "NaN"],
  [Number.NEGATIVE_INFINITY, "−∞"],
  [null, "–"],
])("the value %s is shown as %s", (value, shown) => expect(figure(value)).toBe(shown));

test("rounding never leaves a full unit uncarried", () => {
  expect([0.9996, 59.6, 119.7, 3599.6].map(duration)).toEqual(["1.0 s", "1 min 0 s", "2 min 0 s", "1 h 0 min"]);
  expect(bytes(2 ** 20 - 1)).toBe("1.0 MiB");
});
