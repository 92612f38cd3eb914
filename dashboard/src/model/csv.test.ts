import { expect, test } from "vitest";
import { toCsv } from "./csv";

const line = (...cells: Parameters<typeof toCsv>[0][number]) => toCsv([cells]).slice(1, -2);

test.each(["=1+1", "+1", "-1", "@SUM(A1)", " =1", "\t1"])("the text %j is no formula", (text) =>
  expect(line(text)).toBe(`"'${text}"`),
);

test("a negative number stays a number", () => expect(line(-1.5, null, true)).toBe("-1.5,,true"));

test("separators and quotes stay in their cell", () => expect(line('a",=1;b\nc')).toBe('"a"",=1;b\nc"'));
