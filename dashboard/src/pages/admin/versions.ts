import type { Schema } from "@/api/client";

type Node = Schema["NodeVersion"];
export type Group = Omit<Node, "name" | "role"> & { key: string; names: string[] };

/** Group nodes by version, so that hundreds fit into a few rows. Groups that block the upgrade come first. */
export function groupsOf(nodes: readonly Node[]): Group[] {
  const groups = new Map<string, Group>();
  for (const { name, version, newest_level, holds_back } of nodes) {
    const key = JSON.stringify([version, newest_level, holds_back]);
    const group = groups.get(key) ?? { key, version, newest_level, holds_back, names: [] };
    group.names.push(name);
    groups.set(key, group);
  }
  return [...groups.values()].sort((a, b) => Number(!a.holds_back) - Number(!b.holds_back));
}
