import { expect, test } from "vitest";
import type { Schema } from "@/api/client";
import { Recording } from "./recording";
import { respond } from "./respond";

const run = (name: string, status: string, params: object, metrics: object, tags = {}) => ({
  ...{ name, job_id: name, run_id: `run-${name}`, status, outcome: null, project: "digits", group: "" },
  ...{ params, metrics, tags, created_at: "2026-01-31T12:00:00Z", loss_metric: "loss" },
});
const RUNS = [
  run("c", "QUEUED", { lr: 0.1, optimizer: "sgd" }, {}, { size: "10" }),
  run("b", "RUNNING", { lr: 0.1, optimizer: "adam" }, { loss: 0.25 }, { size: "9" }),
  run("a", "FAILED", { lr: 0.01, optimizer: "adam" }, { loss: 0.75 }),
];
const LINES = ["one", "Two", "three", "two again"].map((line, i) => ({
  ...{ line, id: `id${i}`, rank: i % 2, generation: 1 + (i >> 1), at: `2026-01-31T12:00:0${i}Z` },
}));
const LOSS = { name: "loss", steps: [1, 2, 3], values: [1, 0.5, 0.25], times: [10, 20, 30], total: 3 };
const alone = (index: number, best: number) => ({
  runs: [RUNS[index]],
  metrics: [{ name: "loss", best_is: "min", runs: [{ run_id: RUNS[index]?.run_id, best }] }],
});
const DOCUMENTS = {
  "/api/experiments?limit=1000": { runs: RUNS },
  "/api/experiments/compare?run=b": alone(1, 0.25),
  "/api/experiments/compare?run=a": alone(2, 0.5),
  "/api/jobs/a/metrics?max_points=10000&times=true": { names: [], series: [] },
  "/api/jobs/b/metrics?max_points=10000&times=true": { names: ["loss"], series: [LOSS] },
  "/api/jobs/b/logs/lines?direction=forward&limit=5000": { lines: LINES },
  "/api/datasets/wiki@3/placement?project=digits&host=a": { host: "a" },
};
const recording = new Recording(
  Object.fromEntries(Object.entries(DOCUMENTS).map(([url, json]) => [url, { status: 200, json }])),
);

const ask = (url: string, init?: RequestInit) => respond(recording, new Request(`http://demo${url}`, init));
const get = async <Name extends keyof Schema>(url: string): Promise<Schema[Name]> => (await ask(url)).json();

test("an answer is found however its URL is spelled", async () => {
  expect(await get("/api/datasets/wiki%403/placement?host=a&project=digits")).toEqual({ host: "a" });
});

test("changes, unknown reads and unknown parameters are refused", async () => {
  await expect(ask("/api/jobs/b/pause", { method: "POST" })).rejects.toThrow("This is a recording");
  await expect(ask("/api/jobs/z")).rejects.toThrow("not part of the recording");
  await expect(ask("/api/experiments?colour=red")).rejects.toThrow("'colour'");
  await expect(ask("/api/experiments?filter=loss ~ 1")).rejects.toThrow("filter, at character 6: expected one of");
});

test.each([
  ["", "cba"],
  ["filter=metrics.loss < 0.5", "b"],
  ["filter=loss != 0.25", "a"],
  ["filter=metrics.loss is null", "c"],
  ["filter=metrics.constructor is not null", ""],
  ["filter=params.lr in (1e-1, 3) and params.optimizer not ilike 'S%25'", "b"],
  ["filter=status = failed and created_at > 2026-01-31", "a"],
  ["sort=loss desc", "abc"],
  ["sort=tags.size", "bca"],
  ["sort=params.optimizer, -params.lr", "bac"],
  ["active=true&search=SIZE=9", "b"],
  ["status=queued,failed&name=?", "ca"],
  ["tag=size&offset=1&limit=1", "b"],
])("the search %j finds %j", async (query, names) => {
  const { runs } = await get<"RunList">(`/api/experiments?${query}`);
  expect(runs.map((one) => one.name).join("")).toBe(names);
});

test("groups have their means, and are sorted by them", async () => {
  const { groups } = await get<"RunGroupList">("/api/experiments/groups?by=params.optimizer&columns=loss&sort=loss");
  expect(groups).toMatchObject([
    {
      filter: "params.optimizer = 'adam'",
      statuses: { RUNNING: 1, FAILED: 1 },
      aggregates: [{ mean: 0.5, max: 0.75 }],
    },
    { value: "sgd", aggregates: [null] },
  ]);
});

test("curves are cut to a range, also in a comparison", async () => {
  const range = { steps: [2], values: [0.5], times: [20], total: 1 };
  expect((await get<"MetricsView">("/api/jobs/b/metrics?from_step=2&to_step=2")).series).toMatchObject([range]);
  const body = JSON.stringify({ run_ids: ["a", "run-b"], from_step: 2, to_step: 2 });
  expect(await (await ask("/api/experiments/compare", { method: "POST", body })).json()).toMatchObject({
    differing_params: { lr: [0.01, 0.1] },
    common_params: { optimizer: "adam" },
    metrics: [{ best_run: "run-b", runs: [{ curve: { steps: [] } }, { curve: range }] }],
  });
});

test("a log is paged both ways, searched and downloaded", async () => {
  const page = (query: string) => get<"LogPageView">(`/api/jobs/b/logs/lines?${query}`);
  const texts = async (query: string) => (await page(query)).lines.map((one) => one.line);
  const newest = await page("limit=3");
  expect(newest).toMatchObject({ lines: LINES.slice(1), more: true });
  expect(await page(`cursor=${newest.before}`)).toMatchObject({ lines: LINES.slice(0, 1), more: false });
  expect(await texts(`cursor=${newest.after}&direction=forward`)).toEqual([]);
  expect(await texts("text=two")).toEqual(["Two", "two again"]);
  expect(await texts("text=two&match_case=true")).toEqual(["two again"]);
  expect(await texts("line=id1&direction=forward&rank=0")).toEqual(["three"]);
  expect(await texts("at=2026-01-31T12:00:01.5Z")).toEqual(["one", "Two"]);
  const download = await ask("/api/jobs/b/logs/download?since=2026-01-31T12:00:03Z");
  expect(await download.text()).toBe("--- generation 2 ---\n2026-01-31T12:00:03Z [1] two again\n");
});
