import { afterEach, expect, test } from "vitest";
import { hostOf, inUsersWords, setLauncherHosts } from "./setting";

const job = { job_id: "job-1" };

afterEach(() => setLauncherHosts(() => ""));

test("a launched job speaks of ranks and hosts, and leaves the script's own words alone", () => {
  const reason = "generation 2: worker 1 on node local raised: DataLoader worker 3 exited";
  expect(inUsersWords(job, reason)).toBe(reason);
  setLauncherHosts(() => "gpu7");
  expect(inUsersWords(job, reason)).toBe("rank 1 on host gpu7 raised: DataLoader worker 3 exited");
  expect(["0002-gpu-8-0a1b2c", "gpu9-0a1b2c"].map((node) => hostOf(job, node))).toEqual([
    "gpu-8 (node rank 2)",
    "gpu9",
  ]);
});
