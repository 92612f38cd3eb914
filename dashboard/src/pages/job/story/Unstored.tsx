import { Link } from "react-router";
import { to } from "@/model/addresses";
import { capital, count } from "@/model/format";
import { hasCluster } from "@/model/setting";
import { Notice } from "@/ui/Notice";
import { Time } from "@/ui/Time";
import type { TabProps } from "../job";

/** The most messages to show. When a store is unreachable, every node of the job reports the same one. */
const SHOWN = 3;

/**
 * A warning about output that the job wrote but that is not stored, so that nobody takes older files for its result.
 */
export function Unstored({ job }: TabProps) {
  const { unstored = [] } = job;
  if (!unstored.length) return null;
  return (
    <Notice>
      {unstored.slice(0, SHOWN).map(({ node, kind, message, since }) => (
        <p key={`${node} ${kind}`}>
          <strong>
            Not stored since <Time at={since} />.
          </strong>{" "}
          {capital(message)}. {node && hasCluster(job) && <Link to={to.node(node)}>See node {node}</Link>}
        </p>
      ))}
      {unstored.length > SHOWN && <p>And {count(unstored.length - SHOWN)} more.</p>}
    </Notice>
  );
}
