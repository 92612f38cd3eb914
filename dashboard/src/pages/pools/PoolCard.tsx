import { useState } from "react";
import { Link } from "react-router";
import type { Schema } from "@/api/client";
import { to } from "@/model/addresses";
import { capital, count, duration, joined, plural } from "@/model/format";
import { SEVERITY_TONES, type Tone } from "@/model/statuses";
import { WithCommands } from "@/pages/nodes/WithCommands";
import { Card, Empty } from "@/ui/Card";
import { Fact, Facts } from "@/ui/Facts";
import { Notice } from "@/ui/Notice";
import { Pill, Tags } from "@/ui/Status";
import { Table } from "@/ui/Table";
import { Time } from "@/ui/Time";
import { PoolActions } from "./PoolForms";

type Pool = Schema["PoolView"];
type Host = Schema["PoolHostView"];

const SHOWN_HOSTS = 10;
const SHOWN_PROBLEMS = 5;
const TONES: Record<Host["status"], Tone> = {
  REQUESTED: "go",
  STARTING: "go",
  RUNNING: "ok",
  DRAINING: "warn",
  TERMINATING: "idle",
  TERMINATED: "idle",
};

export function PoolCard({ pool }: { pool: Pool }) {
  const { name, settings, hosts } = pool;
  return (
    <Card title={name} controls={<PoolActions pool={pool} />}>
      <div className="pad stack">
        <Problems pool={pool} />
        <Facts>
          <Fact name="Hosts" detail={`from ${count(settings.min_hosts)} to ${count(settings.max_hosts)}`}>
            {count(hosts.filter(({ status }) => status !== "TERMINATED").length)}
          </Fact>
          <Fact
            name="Slots per host"
            detail={joined(settings.gpus && plural(settings.gpus, "GPU"), settings.gpu_model)}
          >
            {count(settings.slots)}
          </Fact>
          <Fact name="Grows after">{duration(settings.grow_after_s)}</Fact>
          <Fact name="Shrinks after">{duration(settings.idle_after_s)}</Fact>
          <Fact name="Join timeout">{duration(settings.join_timeout_s)}</Fact>
          <Fact name="Priority">{count(settings.priority)}</Fact>
        </Facts>
        <Tags tags={settings.labels} />
      </div>
      {hosts.length ? <Hosts pool={pool} /> : <Empty>It has no hosts now.</Empty>}
    </Card>
  );
}

function Problems({ pool: { name, removing, problems = [] } }: { pool: Pool }) {
  return (
    <>
      {removing && <Notice tone="idle">It is removed once its hosts are idle and terminated.</Notice>}
      {problems.slice(0, SHOWN_PROBLEMS).map(({ kind, severity, host, problem, advice }) => (
        <Notice key={`${kind} ${host}`} tone={SEVERITY_TONES[severity]}>
          <p>{host ? `${host}: ${problem}` : capital(problem)}.</p>
          <p>
            <WithCommands text={advice} />
          </p>
        </Notice>
      ))}
      {problems.length > SHOWN_PROBLEMS && (
        <p>
          <code>distroml pool show {name}</code> lists {count(problems.length - SHOWN_PROBLEMS)} more.
        </p>
      )}
    </>
  );
}

const isCalm = (host: Host) => host.status === "RUNNING" && !host.only_copy;
const hasNode = (host: Host) => host.status === "RUNNING" || host.status === "DRAINING";

/** A table of a pool's hosts. There may be a thousand, so hosts not running or with a file's only copy come first. */
function Hosts({ pool: { name, hosts } }: { pool: Pool }) {
  const [showsAll, setShowsAll] = useState(false);
  const ordered = [...hosts.filter((host) => !isCalm(host)), ...hosts.filter(isCalm)];
  return (
    <>
      <Table
        label={`Hosts of ${name}`}
        rows={showsAll ? ordered : ordered.slice(0, SHOWN_HOSTS)}
        keyOf={(host) => host.name}
        columns={[
          {
            heading: "Host",
            cell: (host) => (
              <span className="nowrap">
                {hasNode(host) ? <Link to={to.node(host.name)}>{host.name}</Link> : host.name}
              </span>
            ),
          },
          { heading: "Status", cell: ({ status }) => <Pill tone={TONES[status]}>{status.toLowerCase()}</Pill> },
          { heading: "Changed", cell: (host) => <Time at={host.changed_at} relative /> },
          { heading: "Reason", kind: "text", cell: (host) => <WithCommands text={capital(host.reason) || "–"} /> },
          hosts.some((host) => host.only_copy) && {
            heading: "Only copy of",
            kind: "text",
            cell: (host) => host.only_copy || "–",
          },
          {
            heading: "At the provider",
            cell: (host) => <span className="mono soft nowrap">{host.provider_id || "–"}</span>,
          },
        ]}
      />
      {hosts.length > SHOWN_HOSTS && (
        <div className="pad">
          <button type="button" onClick={() => setShowsAll(!showsAll)}>
            {showsAll ? "Show fewer" : `Show all ${count(hosts.length)} hosts`}
          </button>
        </div>
      )}
    </>
  );
}
