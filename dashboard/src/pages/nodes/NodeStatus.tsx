import { Pill, Status } from "@/ui/Status";
import { isGone, isHeard, type Node } from "./nodes";

/** A node's status badges. A silent node shows "not heard", even if the cluster still considers it alive. */
export function NodeStatus({ node }: { node: Node }) {
  return (
    <>
      {isGone(node) || isHeard(node) ? <Status status={node.status} /> : <Pill tone="warn">not heard</Pill>}
      {node.drained && node.status !== "DRAINING" && <Pill>drained</Pill>}
      {node.leader && <Pill tone="go">leader</Pill>}
    </>
  );
}
