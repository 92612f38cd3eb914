import { expect, test } from "vitest";
import { shared } from "./sharing";

test("equal parts stay the same objects, and no name is lost", () => {
  const old = { steps: [1, 2], tags: {} };
  expect(shared(old, structuredClone(old))).toBe(old);
  const text = '{"steps":[1,2],"tags":{"__proto__":"a"}}';
  const next = shared(old, JSON.parse(text)) as typeof old;
  expect(JSON.stringify(next)).toBe(text);
  expect(next.steps).toBe(old.steps);
  expect(shared(old, { steps: [1] })).toEqual({ steps: [1] });
});
