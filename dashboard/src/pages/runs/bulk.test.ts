import { expect, test, vi } from "vitest";
import { ApiError } from "@/api/errors";
import { forEach } from "./bulk";
import type { Run } from "./fields";

vi.mock("@/api/client", () => ({}));

const RUNS = Array.from({ length: 10 }, (_, at) => ({ job_id: String(at) }) as Run);

test("a refusal stops no other run", async () => {
  const request = vi.fn(async ({ job_id }: Run) => {
    if (job_id === "1") throw new ApiError("It has ended.", 409);
  });
  expect(await forEach(RUNS, request)).toEqual([{ run: RUNS[1], message: "It has ended." }]);
  expect(request).toHaveBeenCalledTimes(10);
});

test("in an outage the rest is not tried, and is reported", async () => {
  const request = vi.fn(() => Promise.reject(new ApiError("The node does not respond.")));
  const messages = (await forEach(RUNS, request)).map(({ message }) => message);
  expect(messages.slice(request.mock.calls.length)).toEqual(Array(6).fill("Not tried."));
  expect(messages[0]).toContain("may have been done");
});
