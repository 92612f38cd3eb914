import { Link } from "react-router";
import { to } from "@/model/addresses";
import { count, duration, plural } from "@/model/format";
import { ALL_PROJECTS, may, useCaller } from "@/session/caller";
import { Card, Empty } from "@/ui/Card";
import { Table } from "@/ui/Table";
import { Time } from "@/ui/Time";
import { isHeard, type OfNode } from "../nodes";

function useScope(): string {
  return may(useCaller(), "read", ALL_PROJECTS) ? "" : " of your projects";
}

export function Workers({ detail: { node, workers } }: OfNode) {
  const scope = useScope();
  return (
    <Card title="Workers">
      {!isHeard(node) ? (
        <Empty>The node does not report, so its workers are not known.</Empty>
      ) : !workers.length ? (
        <Empty>No worker{scope} runs here.</Empty>
      ) : (
        <Table
          label="Workers"
          rows={workers}
          keyOf={(one) => `${one.job_id} ${one.worker} ${one.rank}`}
          columns={[
            {
              heading: "Job",
              kind: "text",
              cell: (one) => (one.job_name === null ? one.job_id : <Link to={to.job(one.job_id)}>{one.job_name}</Link>),
            },
            { heading: "Phase", cell: (one) => one.phase.toLowerCase() },
            { heading: "Rank", kind: "number", cell: (one) => (one.current ? one.rank : "–") },
            { heading: "Step", kind: "number", cell: (one) => count(one.step) },
            { heading: "Step time", kind: "number", cell: (one) => duration(one.timing?.step_s) },
            { heading: "PID", kind: "number", cell: (one) => one.pid ?? "–" },
            { heading: "Started", kind: "number", cell: (one) => <Time at={one.started_at} relative /> },
          ]}
        />
      )}
    </Card>
  );
}

export function Incidents({ detail: { incidents, incident_count: all } }: OfNode) {
  const scope = useScope();
  const jobs = new Set(incidents.map((one) => one.job_id)).size;
  const summary =
    all > incidents.length
      ? `the newest ${incidents.length} of ${count(all)}`
      : `${plural(all, "incident")} in ${plural(jobs, "job")}`;
  return (
    <Card title="Incidents" controls={all > 0 && <span className="small soft">{summary}</span>}>
      {all ? (
        <Table
          label="Incidents"
          rows={incidents}
          keyOf={(one) => `${one.job_id} ${one.number}`}
          columns={[
            { heading: "Time", cell: (one) => <Time at={one.observed_at} /> },
            {
              heading: "Job",
              kind: "text",
              cell: (one) => <Link to={to.job(one.job_id, { incident: one.number })}>{one.job_name}</Link>,
            },
            { heading: "What happened", kind: "text", cell: (one) => one.reason },
            { heading: "Steps lost", kind: "number", cell: (one) => count(one.steps_lost) },
          ]}
        />
      ) : (
        <Empty>No job{scope} has a failure on record that began on this node.</Empty>
      )}
    </Card>
  );
}
