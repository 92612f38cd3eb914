import { Pill, Status } from "@/ui/Status";
import { isGone, isHeard, type Node } from "./nodes";

/** The status that the cluster has agreed on, unless that says "alive" of a node which is silent. */
export function NodeStatus({ node }: { node: Node }) {
  return (
    <>
      {isGone(node) || isHeard(node) ? <Status status={node.status} /> : <Pill tone="warn">not heard</Pill>}
      {node.drained && node.status !== "DRAINING" && <Pill>drained</Pill>}
      {node.leader && <Pill tone="go">leader</Pill>}
    </>
  );
}
