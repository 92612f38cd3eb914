import { useEffect, useState } from "react";
import { useLocation } from "react-router";
import { api } from "@/api/client";
import { useLeader } from "@/api/leader";
import { every, queryClient } from "@/api/queries";
import { ago } from "@/model/format";
import styles from "./shell.module.css";
import { otherNodes, type Staleness, stalenessOf } from "./staleness";

const LOOK_MS = 1000;
const NODES_MS = 60_000;

/** A banner that warns of stale data or a missing leader, with links to the same page on other nodes. */
export function Outage({ isPrivate }: { isPrivate: boolean }) {
  const leader = useLeader();
  const nodes = api.useQuery("get", "/api/cluster/nodes", {}, every(NODES_MS)).data?.nodes;
  const { pathname, search } = useLocation();
  const staleness = useStaleness();
  if (!staleness && leader?.leader !== null) return null;
  if (isPrivate) {
    return (
      <p className={styles.outage} role="alert">
        The run does not respond, or has ended, so this page may be out of date. <code>distroml report</code> shows its
        record.
      </p>
    );
  }

  const others = otherNodes(nodes ?? []);
  return (
    <p className={styles.outage}>
      <span role="alert">
        {staleness?.message ??
          `Node ${leader?.self} knows of no leader. Until it does, changes fail and this page may be out of date.`}
      </span>
      {staleness && ` What you see was last updated ${ago(staleness.updatedAt)}. This page tries again by itself.`}
      {others.length > 0 && " Open it at another node:"}
      {others.map(({ name, http }) => (
        <a key={name} href={`${http}/#${pathname}${search}`}>
          {name}
        </a>
      ))}
    </p>
  );
}

function useStaleness(): Staleness | null {
  const [staleness, setStaleness] = useState<Staleness | null>(null);
  useEffect(() => {
    const shown = () => queryClient.getQueryCache().findAll({ type: "active" });
    const timer = setInterval(() => setStaleness(stalenessOf(shown().map(({ state }) => state))), LOOK_MS);
    return () => clearInterval(timer);
  }, []);
  return staleness;
}
