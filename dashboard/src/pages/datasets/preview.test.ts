import { expect, test } from "vitest";
import { isThumbnail, wantedIn } from "./preview";

test.each([
  ["", { which: "first", at: 0 }],
  ["at=20&seed=3", { which: "first", at: 20 }],
  ["at=-1&samples=any", { which: "first", at: 0 }],
  ["samples=random&seed=3&at=20", { which: "random", seed: 3 }],
  ["samples=longest&seed=3", { which: "longest" }],
])("the address %j asks for what the API accepts", (query, wanted) => {
  expect(wantedIn(new URLSearchParams(query))).toEqual(wanted);
});

test("only pixels count as a thumbnail", () => {
  expect(isThumbnail("data:image/png;base64,AA+/==")).toBe(true);
  for (const url of [null, "/api/jobs", "data:image/svg+xml;base64,AAAA"]) expect(isThumbnail(url)).toBe(false);
});
