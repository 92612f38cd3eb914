import { useEffect } from "react";
import { Route, Routes, useParams } from "react-router";
import type { StreamState } from "@/api/stream";
import { standing } from "@/model/statuses";
import { Loaded } from "@/ui/Loaded";
import { onDemand } from "@/ui/onDemand";
import { Page } from "@/ui/Page";
import { Status } from "@/ui/Status";
import { Tabs } from "@/ui/Tabs";
import { JobActions } from "./actions/JobActions";
import type { Job } from "./job";
import styles from "./job.module.css";
import { useLiveJob } from "./useLiveJob";

const TABS = [
  ["", "Story", onDemand(() => import("./story/StoryTab"))],
  ["/charts", "Charts", onDemand(() => import("./charts/ChartsTab"))],
  ["/logs", "Logs", onDemand(() => import("./logs/LogsTab"))],
  ["/workers", "Workers", onDemand(() => import("./workers/WorkersTab"))],
  ["/checkpoints", "Checkpoints", onDemand(() => import("./checkpoints/CheckpointsTab"))],
  ["/files", "Files", onDemand(() => import("./files/FilesTab"))],
  ["/details", "Details", onDemand(() => import("./details/DetailsTab"))],
] as const;

const CONNECTION: Record<StreamState, string> = {
  connecting: "connecting",
  live: "live",
  reconnecting: "reconnecting",
  ended: "run is over",
  recorded: "recorded",
};

export default function JobPage() {
  const { jobId = "", "*": tab } = useParams();
  useEffect(() => TABS.find(([path]) => path.slice(1) === tab)?.[2].preload(), [tab]); // while the job loads
  return <LiveJob key={jobId} jobId={jobId} />;
}

function LiveJob({ jobId }: { jobId: string }) {
  const { query, stream } = useLiveJob(jobId);
  return <Loaded query={query}>{(job) => <JobView job={job} stream={stream} />}</Loaded>;
}

function JobView({ job, stream }: { job: Job; stream: StreamState }) {
  const badge = (
    <>
      <Status status={standing(job)} />
      <span role="status" className={styles.connection} data-state={stream}>
        {CONNECTION[stream]}
      </span>
    </>
  );
  return (
    <Page title={job.name} state={standing(job).toLowerCase()} badge={badge} actions={<JobActions job={job} />}>
      <Tabs label="Parts of the job" tabs={TABS.map(([path, name]) => [`/jobs/${job.job_id}${path}`, name])} />
      <Routes>
        {TABS.map(([path, , Tab]) => (
          <Route key={path} path={path} element={<Tab job={job} />} />
        ))}
      </Routes>
    </Page>
  );
}
