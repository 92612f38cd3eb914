import { expect, test } from "vitest";
import { ApiError } from "@/api/errors";
import { otherNodes, stalenessOf } from "./staleness";

test("the oldest data that cannot be refreshed counts, unless it was refused or never came", () => {
  const staleness = stalenessOf([
    { error: null, dataUpdatedAt: 1000 },
    { error: new ApiError("gone", 404), dataUpdatedAt: 2000 },
    { error: new ApiError("never"), dataUpdatedAt: 0 },
    { error: new ApiError("newer"), dataUpdatedAt: 4000 },
    { error: new ApiError("older", 503), dataUpdatedAt: 3000 },
  ]);
  expect(staleness?.message).toBe("older");
});

test("only living nodes with a web address are offered", () => {
  const node = { http: "http://host", self: false, status: "ALIVE", leader: false };
  const offered = otherNodes([
    { ...node, name: "self", self: true },
    { ...node, name: "follower" },
    { ...node, name: "lost", status: "LOST" },
    { ...node, name: "script", http: "javascript:alert(1)" },
    { ...node, name: "leader", leader: true },
  ]);
  expect(offered.map(({ name }) => name)).toEqual(["leader", "follower"]);
});
