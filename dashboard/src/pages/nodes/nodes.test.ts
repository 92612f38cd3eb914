import { expect, test } from "vitest";
import { byMeasure, dashboardOf, type Host, hostsOf, isTroubled, matches, type Node, shareOf } from "./nodes";

const WELL = {
  name: "a",
  status: "ALIVE",
  reason: "registered",
  role: "learner",
  http: "http://a:1",
  connected: true,
  heartbeat_age_s: 0.1,
  slots: 4,
  slots_used: 1,
  cpu_percent: 50,
  disk_bytes: 100,
  disk_free_bytes: 40,
  apart_from: [] as string[],
} as Node;
const host = (changes: Partial<Node> = {}): Host => ({ node: { ...WELL, ...changes }, gpus: [] });

test("the last figures of a silent or lost node are not its load", () => {
  const cpu = (changes: Partial<Node>) => shareOf(host(changes).node, "cpu");
  expect([cpu({}), cpu({ connected: false }), cpu({ heartbeat_age_s: 60 }), cpu({ status: "LOST" })]).toEqual([
    0.5,
    null,
    null,
    null,
  ]);
  expect(shareOf(host({ disk_bytes: null, disk_free_bytes: null }).node, "disk")).toBeNull();
});

test("what was asked for is no trouble", () => {
  const troubled = (...all: Partial<Node>[]) => all.map((changes) => isTroubled(host(changes)));
  expect(troubled({}, { status: "DRAINING" }, { status: "LEFT", connected: false })).not.toContain(true);
  expect(troubled({ status: "LOST" }, { connected: false }, { unfit: "x" }, { disk_free_bytes: 5 })).not.toContain(
    false,
  );
});

test("a search needs all of its words", () => {
  const labelled = host({ labels: { zone: "West" } });
  expect(["", "zone=west learner", "zone=west voter"].map((search) => matches(labelled, search))).toEqual([
    true,
    true,
    false,
  ]);
});

test("names are in natural order, and unknown loads last", () => {
  const nodes = [host({ name: "n-10" }), host({ name: "n-2", status: "LOST" })].map((one) => one.node);
  const hosts = hostsOf(nodes, undefined);
  expect(hosts.map((one) => one.node.name)).toEqual(["n-2", "n-10"]);
  expect(byMeasure(hosts, "cpu").map((one) => one.node.name)).toEqual(["n-10", "n-2"]);
});

test("only the web address of another node that runs is linked", () => {
  const changes: Partial<Node>[] = [{}, { http: "javascript:alert(1)" }, { status: "LOST" }, { self: true }];
  expect(changes.map((one) => dashboardOf(host(one).node))).toEqual(["http://a:1", null, null, null]);
});
