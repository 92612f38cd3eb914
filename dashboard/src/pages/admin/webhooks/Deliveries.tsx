import { Link } from "react-router";
import { api, type Schema } from "@/api/client";
import { every } from "@/api/queries";
import { to } from "@/model/addresses";
import { joined } from "@/model/format";
import { dateAndTime } from "@/model/times";
import { Card, Empty } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { Pill } from "@/ui/Status";
import { type Column, Table } from "@/ui/Table";
import { Time } from "@/ui/Time";
import { useAddress } from "@/ui/useAddress";

const REFRESH_MS = 5000;
const LIMIT = 100;
const TONES = { PENDING: "warn", DELIVERED: "ok", FAILED: "bad" } as const;

const COLUMNS: readonly Column<Schema["DeliveryView"]>[] = [
  { heading: "Status", cell: ({ status }) => <Pill tone={TONES[status]}>{status.toLowerCase()}</Pill> },
  { heading: "Time", cell: (one) => <Time at={one.created_at} /> },
  { heading: "Event", cell: (one) => one.event },
  {
    heading: "Job",
    cell: ({ job_id }) =>
      job_id && (
        <Link className="mono nowrap" to={to.job(job_id)}>
          {job_id}
        </Link>
      ),
  },
  { heading: "Receiver", kind: "text", cell: (one) => joined(one.url, one.webhook_id) },
  { heading: "Attempts", kind: "number", cell: (one) => one.attempts },
  {
    heading: "Last result",
    kind: "text",
    cell: (one) => joined(one.result, one.next_attempt_at && `next attempt ${dateAndTime(one.next_attempt_at)}`),
  },
];

export function Deliveries() {
  const project = useAddress()[0].get("project") ?? undefined;
  const params = { query: { project, limit: LIMIT } };
  const query = api.useQuery("get", "/api/webhooks/deliveries", { params }, every(REFRESH_MS));
  const isCut = query.data?.deliveries.length === LIMIT;
  return (
    <Card title="Deliveries" controls={isCut && <span className="small soft">the newest {LIMIT}</span>}>
      <Loaded query={query}>
        {({ deliveries }) =>
          deliveries.length ? (
            <Table label="Deliveries" columns={COLUMNS} rows={deliveries} keyOf={(one) => one.delivery_id} />
          ) : (
            <Empty>Nothing was sent yet. A webhook's test shows up here too.</Empty>
          )
        }
      </Loaded>
    </Card>
  );
}
