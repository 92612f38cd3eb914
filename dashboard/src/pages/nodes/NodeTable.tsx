import { Link } from "react-router";
import { isRecording } from "@/api/transport";
import { to } from "@/model/addresses";
import { bytes, joined } from "@/model/format";
import { Pill, Tags } from "@/ui/Status";
import { Table } from "@/ui/Table";
import { Time } from "@/ui/Time";
import { Meter } from "./Meter";
import { NodeStatus } from "./NodeStatus";
import { dashboardOf, faultOf, type Host, isGone, remarksOn, shareOf, wholePercent } from "./nodes";
import styles from "./nodes.module.css";
import { WithCommands } from "./WithCommands";

export function NodeTable({ hosts, withGpus }: { hosts: readonly Host[]; withGpus: boolean }) {
  return (
    <Table
      label="Nodes"
      rows={hosts}
      keyOf={({ node }) => node.name}
      columns={[
        {
          heading: "Node",
          cell: ({ node }) => (
            <div className={styles.lines}>
              <Link className={styles.name} to={to.node(node.name)}>
                {node.name}
              </Link>
              <Tags tags={node.labels} />
            </div>
          ),
        },
        { heading: "Status", kind: "text", cell: (host) => <Standing host={host} /> },
        {
          heading: "Slots",
          cell: ({ node }) =>
            node.slots ? (
              <Meter label={`Slots of ${node.name}`} share={shareOf(node, "slots")}>
                {node.slots_used} of {node.slots}
              </Meter>
            ) : (
              <span className="soft nowrap">runs no workers</span>
            ),
        },
        withGpus && { heading: "GPUs", kind: "text", cell: (host) => <Gpus host={host} /> },
        { heading: "CPU", cell: ({ node }) => <Meter label={`CPU of ${node.name}`} share={shareOf(node, "cpu")} /> },
        {
          heading: "Memory",
          cell: ({ node }) => (
            <Meter label={`Memory of ${node.name}`} share={shareOf(node, "memory")} warns>
              {wholePercent(shareOf(node, "memory"))} of {bytes(node.memory_limit_bytes)}
            </Meter>
          ),
        },
        {
          heading: "Disk",
          cell: ({ node }) => (
            <Meter label={`Disk of ${node.name}`} share={shareOf(node, "disk")} warns>
              {wholePercent(shareOf(node, "disk"))} · {bytes(node.disk_free_bytes)} free
            </Meter>
          ),
        },
        { heading: "Role", cell: ({ node }) => <span className="soft">{node.role}</span> },
        !isRecording() && {
          heading: "Dashboard",
          cell: ({ node }) => {
            const url = dashboardOf(node);
            if (!url) return node.self && <span className="soft nowrap">this one</span>;
            return (
              <a href={url} aria-label={`Open the dashboard of ${node.name}`}>
                Open
              </a>
            );
          },
        },
      ]}
    />
  );
}

function Standing({ host }: { host: Host }) {
  return (
    <div className={styles.lines}>
      <div className="row">
        <NodeStatus node={host.node} />
        {isGone(host.node) && (
          <span className="small soft">
            <Time at={host.node.changed_at} relative />
          </span>
        )}
      </div>
      {remarksOn(host).map(({ tone, text }) => (
        <div key={text} className={styles.remark} data-tone={tone}>
          <WithCommands text={text} />
        </div>
      ))}
    </div>
  );
}

function Gpus({ host: { node, gpus } }: { host: Host }) {
  if (!gpus.length) return <span className="soft">{node.gpus ? `${node.gpus}, not registered` : "–"}</span>;
  const jobs = new Map(gpus.flatMap((gpu) => (gpu.job_id ? [[gpu.job_id, gpu.job_name] as const] : [])));
  const used = `${gpus.filter((gpu) => gpu.in_use).length} of ${gpus.length}`;
  return (
    <div className={styles.lines}>
      <div>
        {isGone(node) ? gpus.length : used}{" "}
        <span className="soft small">{joined(...new Set(gpus.map((gpu) => gpu.model)))}</span>
      </div>
      {[...jobs].map(([id, name]) => (
        <Link key={id} className="small" to={to.job(id)}>
          {name}
        </Link>
      ))}
      {gpus.map((gpu) => {
        const fault = faultOf(gpu);
        return (
          fault && (
            <Pill key={gpu.uuid} tone={fault.tone}>
              GPU {gpu.index} {fault.text}
            </Pill>
          )
        );
      })}
    </div>
  );
}
