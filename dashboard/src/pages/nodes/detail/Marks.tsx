import { Link } from "react-router";
import { to } from "@/model/addresses";
import { anomalyTitle } from "@/model/anomalies";
import { Card } from "@/ui/Card";
import { Table } from "@/ui/Table";
import { Time } from "@/ui/Time";
import type { OfNode } from "../nodes";

/** A table of the faults that health checks have attributed to the node, newest first. */
export function Marks({ detail: { node, incidents, gpus } }: OfNode) {
  const marks = (node.marks ?? []).map((mark, place) => ({ ...mark, place })).reverse();
  if (!marks.length) return null;
  const nameOf = (job: string) => incidents.find((one) => one.job_id === job)?.job_name ?? job;
  const indexOf = (uuid: string | null) => gpus.find((one) => one.uuid === uuid)?.index ?? uuid ?? "–";
  return (
    <Card title="Marks" controls={<span className="small soft">repeated faults set it aside for their job</span>}>
      <Table
        label="Marks"
        rows={marks}
        keyOf={(one) => String(one.place)}
        columns={[
          { heading: "Time", cell: (one) => <Time at={one.at} /> },
          { heading: "Found", cell: (one) => anomalyTitle(one.kind) ?? one.kind },
          { heading: "Job", kind: "text", cell: (one) => <Link to={to.job(one.job_id)}>{nameOf(one.job_id)}</Link> },
          { heading: "Project", cell: (one) => one.project },
          ...(marks.some(({ gpu }) => gpu)
            ? [{ heading: "GPU", cell: (one: (typeof marks)[number]) => indexOf(one.gpu) }]
            : []),
          { heading: "Expires", cell: (one) => <Time at={one.expires_at} /> },
        ]}
      />
    </Card>
  );
}
