import { isFinal, messageOf } from "@/api/errors";
import { now } from "@/model/clock";

const MAX_OFFERED = 4;

export interface Staleness {
  message: string;
  /** By the node's clock. */
  updatedAt: number;
}

/** Of the oldest data that is still shown although asking for it again has failed. */
export function stalenessOf(queries: readonly { error: unknown; dataUpdatedAt: number }[]): Staleness | null {
  const [oldest] = queries
    .filter(({ error, dataUpdatedAt }) => error && !isFinal(error) && dataUpdatedAt)
    .sort((a, b) => a.dataUpdatedAt - b.dataUpdatedAt);
  return oldest ? { message: messageOf(oldest.error), updatedAt: oldest.dataUpdatedAt + now() - Date.now() } : null;
}

type Node = { name: string; http: string; self: boolean; status: string; leader: boolean };

/** Those that were last known to serve, the leader first. A node of an earlier version may give any text as its URL. */
export function otherNodes(nodes: readonly Node[]): Node[] {
  return nodes
    .filter((node) => !node.self && node.status === "ALIVE" && /^https?:\/\//.test(node.http))
    .sort((a, b) => Number(b.leader) - Number(a.leader))
    .slice(0, MAX_OFFERED);
}
