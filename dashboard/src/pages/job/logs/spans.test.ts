import { expect, test } from "vitest";
import { spansOf } from "./spans";

const textOf = (line: string) =>
  spansOf(line)
    .map((span) => span.text)
    .join("");

test("a progress bar shows its last state", () => {
  expect(textOf("10%\r50%\r\x1b[A\x1b[K")).toBe("50%");
});

test("nothing that steers a terminal or the direction of text is left", () => {
  expect(textOf("\x1b]8;;https://example.com\x1b\\link\x1b]8;;\x07 \x1b[2K\x1b(Ba\tb\x07\u202e\x1b")).toBe(
    "link a\tb\ufffd\ufffd\ufffd",
  );
});

test("all colours become one of the theme's", () => {
  const line = "\x1b[1;31ma\x1b[0mb\x1b[38;5;21mc\x1b[38;2;250;250;120md\x1b[97;42me";
  expect(spansOf(line).map((span) => span.colour)).toEqual(["red", undefined, "blue", "yellow", "gray"]);
  expect(spansOf(line).at(0)?.bold).toBe(true);
  expect(spansOf(line).at(-1)?.background).toBe("green");
});

test("matches are plain text, and run over colours", () => {
  const matches = (line: string, text: string, matchCase = false) =>
    spansOf(line, { text, matchCase }).flatMap((span) => (span.isMatch ? [span.text] : []));
  expect(matches("an \x1b[31mERR\x1b[0mor, errorerror", "error")).toEqual(["ERR", "or", "error", "error"]);
  expect(matches("Error error", "Error", true)).toEqual(["Error"]);
  expect(matches("ab a.*[-]\\", ".*[-]\\")).toEqual([".*[-]\\"]);
});
