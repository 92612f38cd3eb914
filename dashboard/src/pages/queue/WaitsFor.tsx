import { Fragment } from "react";
import { Link } from "react-router";
import { to } from "@/model/addresses";
import { capital, joined, plural } from "@/model/format";
import { Pill } from "@/ui/Status";
import styles from "./queue.module.css";
import { type QueuedJob, unnamed, wordingOf } from "./waits";

export function WaitsFor({ job: { wait, blocks, project } }: { job: QueuedJob }) {
  const { label, tone, before } = wordingOf(wait.kind);
  const rest = unnamed(wait);
  const isBlocked = wait.blocked_by.length > 0 || rest !== "";
  // Omit the reason where it would only repeat the pill, or the link with a job id.
  const isSaid = wait.kind === "starting" || (isBlocked && (wait.kind === "behind" || wait.kind === "dependency"));
  return (
    <div className={styles.wait}>
      <p>
        <Pill tone={tone}>{label}</Pill> {isBlocked && `${before ?? "behind"} `}
        {wait.blocked_by.map((one, index) => (
          <Fragment key={one.job_id}>
            {index > 0 && ", "}
            <Link to={to.job(one.job_id)}>{one.name}</Link>
            {(one.slots > 0 || one.project !== project) &&
              ` (${joined(one.project !== project && one.project, one.slots && plural(one.slots, "slot"))})`}
          </Fragment>
        ))}
        {rest}
      </p>
      <p className="small soft">
        {joined(!isSaid && capital(wait.reason), blocks && `${plural(blocks, "job")} behind it`)}
      </p>
    </div>
  );
}
