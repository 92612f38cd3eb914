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

test.each([
  [5.544368743, 5e-6, "5.544369"],
  [1234.5678, 0.01, "1,234.57"],
  [56_592.4, 2, "56,592"],
  [1_234_567, 50, "1.23457e+6"],
  [1.23456e-4, 1e-8, "1.2346e-4"],
  [1.8934, 0.01, "1.893"],
  [0.1 + 0.2, 1e-19, "0.3"],
  [0, 1e-9, "0"],
])("%s to a resolution of %s is %s", (value, resolution, shown) => expect(figure(value, resolution)).toBe(shown));

test("rounding never leaves a full unit uncarried", () => {
  expect([0.9996, 59.6, 119.7, 3599.6].map(duration)).toEqual(["1.0 s", "1 min 0 s", "2 min 0 s", "1 h 0 min"]);
  expect(bytes(2 ** 20 - 1)).toBe("1.0 MiB");
});
