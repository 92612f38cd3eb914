import type { ReactNode } from "react";
import { Link } from "react-router";
import { api, type Schema } from "@/api/client";
import { every } from "@/api/queries";
import { to } from "@/model/addresses";
import { capital, count, joined, plural } from "@/model/format";
import type { Tone } from "@/model/statuses";
import { Card, Empty } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { Pill } from "@/ui/Status";
import { Table } from "@/ui/Table";

const POLL_MS = 5000;
const OUTLOOKS: Record<Schema["MissingSlots"]["outlook"], [Tone, string]> = {
  coming: ["go", "Hosts are starting, or will be requested"],
  waiting: ["warn", "No pool can add enough hosts now"],
  unservable: ["bad", "All nodes and pools together could not hold the job"],
};
const HOLDS: Record<Schema["HeldJobs"]["cause"], string> = {
  quota: "Held by a project's quota",
  storage: "Held by a project's storage quota",
  dependency: "Held until another job has completed",
};

interface Row {
  state: string;
  tone?: Tone;
  slots?: number;
  kind?: string;
  jobs?: ReactNode;
  details: string;
}

/** A table of the slots that would be missing or idle if all waiting jobs were placed now. Pools scale by this. */
export function Forecast() {
  const { data, error } = api.useQuery("get", "/api/cluster/forecast", {}, every(POLL_MS));
  return (
    <Card title="Missing and idle slots" controls={<Link to="/queue">See the queue</Link>}>
      <Loaded query={{ data: data && rowsOf(data), error }}>
        {(rows) =>
          rows.length ? (
            <Table
              label="Missing and idle slots"
              rows={rows}
              keyOf={(_, index) => index}
              columns={[
                { heading: "State", cell: (row) => <Pill tone={row.tone}>{row.state}</Pill> },
                { heading: "Slots", kind: "number", cell: (row) => count(row.slots) },
                { heading: "Kind", kind: "text", cell: (row) => row.kind ?? "–" },
                { heading: "Jobs", cell: (row) => row.jobs ?? "–" },
                { heading: "Details", kind: "text", cell: (row) => row.details },
              ]}
            />
          ) : (
            <Empty>No slot is missing, and none is idle.</Empty>
          )
        }
      </Loaded>
    </Card>
  );
}

function rowsOf({ missing, held, idle }: Schema["Forecast"]): Row[] {
  return [
    ...missing.map(({ outlook, slots, jobs = 1, ...one }) => ({
      state: outlook,
      tone: OUTLOOKS[outlook][0],
      slots,
      kind: joined(one.gpus && (one.gpu_model || "any GPU"), one.selector) || "any",
      jobs: (
        <span className="nowrap">
          <Link to={to.job(one.job_id)}>{one.job_id}</Link>
          {jobs > 1 && ` and ${count(jobs - 1)} more`}
        </span>
      ),
      details: capital(one.reason || OUTLOOKS[outlook][1]),
    })),
    ...held.map(({ cause, slots, jobs = 0 }) => ({
      state: "held",
      slots,
      jobs: plural(jobs, "job"),
      details: HOLDS[cause],
    })),
    ...idle.map(({ pool, gpu_model, slots, hosts }) => ({
      state: "idle",
      slots,
      kind: joined(pool ? `pool ${pool}` : "outside of pools", gpu_model),
      details: hosts ? `${plural(hosts, "host")} without any work` : "On hosts that have other work",
    })),
  ];
}
