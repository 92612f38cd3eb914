import { isFinal, messageOf } from "@/api/errors";
import { now } from "@/model/clock";

const MAX_OFFERED = 4;

export interface Staleness {
  message: string;
  /** The time of the last successful fetch, in Unix milliseconds by the node's clock. */
  updatedAt: number;
}

/** Return the error and fetch time of the oldest data still shown after a failed refetch, or null if there is none. */
export function stalenessOf(queries: readonly { error: unknown; dataUpdatedAt: number }[]): Staleness | null {
  const [oldest] = queries
    .filter(({ error, dataUpdatedAt }) => error && !isFinal(error) && dataUpdatedAt)
    .sort((a, b) => a.dataUpdatedAt - b.dataUpdatedAt);
  return oldest ? { message: messageOf(oldest.error), updatedAt: oldest.dataUpdatedAt + now() - Date.now() } : null;
}

type Node = { name: string; http: string; self: boolean; status: string; leader: boolean };

/**
 * Return a few other nodes that were last known to be alive, the leader first.
 * Skip nodes without an HTTP(S) URL: an earlier version may report any text as its URL.
 */
export function otherNodes(nodes: readonly Node[]): Node[] {
  return nodes
    .filter((node) => !node.self && node.status === "ALIVE" && /^https?:\/\//.test(node.http))
    .sort((a, b) => Number(b.leader) - Number(a.leader))
    .slice(0, MAX_OFFERED);
}
