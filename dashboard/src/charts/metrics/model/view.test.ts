import { expect, test } from "vitest";
import { listOf, listText, viewOf, zoomTo } from "./view";

test.each(["from=5&to=5", "from=&to=3", "from=-1&to=3", "from=1&to=Infinity", "x=y&smooth=no"])(
  "%s is ignored",
  (text) => {
    expect(viewOf(new URLSearchParams(text))).toEqual(viewOf(new URLSearchParams()));
  },
);

test("a zoom stays within the curves, and ends where it shows all", () => {
  expect(zoomTo([-5, 20.5], "step", [1, 100])).toEqual({ from: 1, to: 21 });
  expect(zoomTo([7.1, 7.2], "step", [1, 100])).toEqual({ from: 7, to: 9 });
  expect(zoomTo([0, 200], "step", [1, 100])).toEqual({ from: null, to: null });
});

test("lists keep any name", () => {
  const names = ["a,b", "~1", "~0,"];
  expect(listOf(listText(names))).toEqual(names);
});
