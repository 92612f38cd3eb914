import { expect, test } from "vitest";
import { begin, extend, type LogPage, MAX_LINES, PAGE_LINES, restartsIn } from "./excerpt";

const line = (n: number, generation = 1) => ({ id: `${n}`, generation, rank: 0, at: "", line: "" });

function page(from: number, to: number, more = true): LogPage {
  const lines = Array.from({ length: to - from }, (_, n) => line(from + n));
  const counts = { kept_lines: 0, dropped_lines: 0, complete: true };
  return { job_id: "job", lines, before: `${from}`, after: `${to}`, more, ...counts };
}

test("following gives up the oldest lines, and can go back to them", () => {
  let excerpt = begin(page(0, 0, false), "backward", true);
  for (let n = 0; n < MAX_LINES + 100; n += 100) excerpt = extend(excerpt, page(n, n + 100, false), "forward");
  expect(excerpt).toMatchObject({ before: `${PAGE_LINES}`, hasOlder: true, hasNewer: false });
  expect(excerpt.lines[0]?.id).toBe(excerpt.before);

  excerpt = extend(excerpt, page(0, PAGE_LINES, false), "backward");
  expect(excerpt).toMatchObject({ before: "0", after: `${MAX_LINES}`, hasOlder: false, hasNewer: true });
  expect(excerpt.lines.map((one) => Number(one.id))).toEqual([...Array(MAX_LINES).keys()]);
});

test("a search that found nothing yet still moves on", () => {
  const first = begin(page(90, 100), "backward", true);
  const second = extend(first, { ...page(40, 90), lines: [] }, "backward");
  expect(second).toMatchObject({ before: "40", after: "100", hasOlder: true });
  expect(second.lines).toBe(first.lines);
});

test("each restart is marked once", () => {
  const lines = [line(0, 2), line(1, 3), line(2, 2), line(3, 3)];
  expect([...restartsIn({ lines, hasOlder: true })]).toEqual(["1"]);
  expect([...restartsIn({ lines, hasOlder: false })]).toEqual(["0", "1"]);
});
