import { expect, test } from "vitest";
import { matching, newestOf } from "./versions";

const version = (project: string, name: string, number: number) => ({
  project,
  name,
  reference: `${name}@${number}`,
  url: `s3://bucket/${number}`,
});
const VERSIONS = [version("speech", "wiki", 1), version("vision", "wiki", 1), version("vision", "wiki", 2)];

test("each project has its own newest version of a name", () => {
  expect(newestOf(VERSIONS)).toEqual([VERSIONS[0], VERSIONS[2]]);
});

test("a search looks at reference, project and place", () => {
  expect(matching(VERSIONS, " WIKI@2")).toEqual([VERSIONS[2]]);
  expect(matching(VERSIONS, "speech")).toEqual([VERSIONS[0]]);
  expect(matching(VERSIONS, "bucket/1")).toHaveLength(2);
});
