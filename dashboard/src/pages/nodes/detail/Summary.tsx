import { Fragment } from "react";
import { Link } from "react-router";
import { to } from "@/model/addresses";
import { bytes, capital, figure } from "@/model/format";
import { SEVERITY_TONES } from "@/model/statuses";
import { Panel } from "@/ui/Card";
import { Fact, Facts } from "@/ui/Facts";
import { Notice } from "@/ui/Notice";
import { Time } from "@/ui/Time";
import { faultOf, isGone, isHeard, type OfNode, remarksOn, shareOf, wholePercent } from "../nodes";
import { WithCommands } from "../WithCommands";

/** Notices about a node's problems. Administrators get the diagnosis, which covers the remarks and adds advice. */
export function Problems({ detail }: OfNode) {
  const { node, findings } = detail;
  const failed = node.set_aside?.jobs ?? [];
  const notices = findings
    ? findings
        .filter(({ severity, problem }) => severity !== "note" || problem === detail.driver?.problem)
        .map((one) => ({ tone: SEVERITY_TONES[one.severity], text: `${capital(one.problem)}. ${one.advice}` }))
    : remarksOn(detail).filter(({ text }) => text !== capital(node.reason));
  return (
    <>
      {node.status !== "ALIVE" && (
        <Notice tone={node.status === "LOST" ? "bad" : "idle"}>
          {capital(node.status.toLowerCase())} since <Time at={node.changed_at} />: {node.reason}.
          {node.status === "DRAINING" && ` ${drainState(node.slots_used, node.notice_s)}`}
          {node.handing_over && " It is still handing its loose files over."}
        </Notice>
      )}
      {notices.map(({ tone, text }) => (
        <Notice key={text} tone={tone}>
          <WithCommands text={text} />
        </Notice>
      ))}
      {failed.length > 0 && (
        <p>
          Jobs that failed or got wrong results here, and not elsewhere:{" "}
          {failed.map((id, place) => (
            <Fragment key={id}>
              {place > 0 && ", "}
              <Link to={to.job(id)}>{detail.incidents.find((one) => one.job_id === id)?.job_name ?? id}</Link>
            </Fragment>
          ))}
        </p>
      )}
    </>
  );
}

function drainState(ranks: number, noticeS: number | null | undefined): string {
  if (!ranks) return "It has no ranks.";
  const left = noticeS == null ? "" : `, with ${Math.ceil(noticeS)} s left`;
  return `${ranks === 1 ? "One rank has" : `${ranks} ranks have`} yet to move${left}.`;
}

/** A node's current resource usage. Hidden for a node that is down, whose last values are in its history. */
export function Load({ detail: { node, gpus } }: OfNode) {
  if (isGone(node)) return null;
  const heard = isHeard(node);
  const out = gpus.filter(faultOf).length;
  return (
    <Panel>
      <Facts>
        <Fact name="Slots in use" detail={!node.slots && "it runs no workers"}>
          {node.slots_used} of {node.slots}
        </Fact>
        {gpus.length > 0 && (
          <Fact name="GPUs in use" detail={out > 0 && `${out} out of use`}>
            {gpus.filter((gpu) => gpu.in_use).length} of {gpus.length}
          </Fact>
        )}
        <Fact name="CPU" detail={node.cpus !== null && `of ${figure(node.cpus)} CPU${node.cpus === 1 ? "" : "s"}`}>
          {wholePercent(shareOf(node, "cpu"))}
        </Fact>
        <Fact name="Memory" detail={node.memory_limit_bytes !== null && `of ${bytes(node.memory_limit_bytes)}`}>
          {bytes(heard ? node.memory_bytes : null)}
        </Fact>
        <Fact name="Disk free" detail={node.disk_bytes != null && `of ${bytes(node.disk_bytes)}`}>
          {bytes(heard ? node.disk_free_bytes : null)}
        </Fact>
      </Facts>
    </Panel>
  );
}
