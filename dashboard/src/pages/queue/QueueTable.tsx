import { Link } from "react-router";
import { to } from "@/model/addresses";
import { now } from "@/model/clock";
import { count, duration, joined } from "@/model/format";
import { dateAndTime } from "@/model/times";
import { may, useCaller } from "@/session/caller";
import { Table } from "@/ui/Table";
import { ChangePriority } from "./ChangePriority";
import styles from "./queue.module.css";
import { WaitsFor } from "./WaitsFor";
import { needs, type QueuedJob } from "./waits";

export function QueueTable({ jobs }: { jobs: readonly QueuedJob[] }) {
  const caller = useCaller();
  const firstOf = (project: string) => jobs.find((one) => one.project === project && one.project_position === 1);
  return (
    <Table
      label="Waiting jobs"
      rows={jobs}
      keyOf={(job) => job.job_id}
      columns={[
        { heading: "Place", kind: "number", cell: (job) => count(job.position) },
        {
          heading: "Job",
          kind: "text",
          cell: (job) => (
            <>
              <Link to={to.job(job.job_id)}>{job.name}</Link>
              <div className="small soft">
                {joined(job.project, needs(job), job.status === "RECOVERING" && "recovering")}
              </div>
            </>
          ),
        },
        { heading: "Waits for", kind: "text", cell: (job) => <WaitsFor job={job} /> },
        {
          heading: "Age",
          kind: "number",
          cell: ({ created_at }) => (
            <span title={`Submitted ${dateAndTime(created_at)}`}>
              {duration(Math.max(1, (now() - Date.parse(created_at)) / 1000))}
            </span>
          ),
        },
        {
          heading: "Priority",
          kind: "number",
          cell: (job) => (
            <span className={styles.priority}>
              {job.priority}
              {may(caller, "submit", job.project) && <ChangePriority job={job} first={firstOf(job.project)} />}
            </span>
          ),
        },
      ]}
    />
  );
}
