import { Link } from "react-router";
import { api } from "@/api/client";
import { ofJob } from "@/api/jobs";
import { to } from "@/model/addresses";
import { inUsersWords, isLaunched } from "@/model/setting";
import { bareReason } from "@/model/statuses";
import type { Job } from "../job";
import styles from "./logs.module.css";

/** A divider before a generation's first log line, with the reason for the new generation if known. */
export function Restart({ job, generation }: { job: Job; generation: number }) {
  const { data } = api.useQuery("get", "/api/jobs/{job_id}/incidents", ofJob(job), { staleTime: 2000 });
  const incident = data?.incidents.find((one) => one.next_generation === generation);
  const planned = job.current_generation?.number === generation ? job.current_generation.reason : "";
  return (
    <p className={styles.mark} data-tone={incident ? "warn" : "idle"}>
      <b>{isLaunched(job) ? `Restart ${generation - 1}` : `Generation ${generation}`}</b>
      {incident ? (
        <>
          {incident.remedy === "roll_back" ? " after a rollback: " : " after a failure: "}
          <Link to={to.job(job.job_id, { incident: incident.number })}>
            {incident.verdict?.summary ?? incident.reason}
          </Link>
        </>
      ) : (
        planned && ` · ${bareReason(inUsersWords(job, planned))}`
      )}
    </p>
  );
}
