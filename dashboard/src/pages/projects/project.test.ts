import { expect, test } from "vitest";
import { patchOf, quotaTexts, type Texts } from "./project";

function sent(before: Texts, typed: Texts) {
  const values = new FormData();
  for (const [name, text] of Object.entries({ ...before, ...typed })) values.set(name, text);
  return JSON.parse(JSON.stringify(patchOf(before, values)));
}

test("a limit that was not touched is not rounded, and an empty one is lifted", () => {
  const before = quotaTexts({ slots: 3, stored_bytes: 1e10 });
  expect(sent(before, { slots: "", gpus: "0" })).toEqual({ quota: { slots: null, gpus: 0 }, preemption: {} });
  expect(sent(before, { stored_bytes: "1.5" }).quota).toEqual({ stored_bytes: 1.5 * 2 ** 30 });
});

test("checkboxes, lines and fractions are read as the API wants them", () => {
  const before = { by_priority: "on", over_share: "", stores: "a\nb", worker_cpus: "" };
  expect(sent(before, { stores: "a\r\nb" }).stores).toBeUndefined();
  expect(sent(before, { by_priority: "", stores: " c \n\n d\n", worker_cpus: "0.5" })).toEqual({
    quota: {},
    preemption: { by_priority: false },
    stores: ["c", "d"],
    worker_cpus: 0.5,
  });
});
