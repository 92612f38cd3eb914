import { expect, test } from "vitest";
import { visible } from "./text";

test("what steers text is marked, and text of any direction stays", () => {
  expect(visible("a\tb\r\nc\u202e\0\x1b שלום")).toBe("a\tb\nc\ufffd\ufffd\ufffd שלום");
});
