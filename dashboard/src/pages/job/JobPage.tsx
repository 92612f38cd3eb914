import { use, useEffect } from "react";
import { Route, Routes, useParams } from "react-router";
import type { StreamState } from "@/api/stream";
import { IS_REPORT, isLaunched } from "@/model/setting";
import { standing } from "@/model/statuses";
import { Loaded } from "@/ui/Loaded";
import { onDemand } from "@/ui/onDemand";
import { Page } from "@/ui/Page";
import { Tabs } from "@/ui/Tabs";
import { Time } from "@/ui/Time";
import { JobActions } from "./actions/JobActions";
import type { Job } from "./job";
import styles from "./job.module.css";
import { RecordContext } from "./record";
import { Standing } from "./Standing";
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

/** Return whether a tab can have content. Under `distroml-run`, a script's files stay where it wrote them. */
function hasTab(job: Job, path: (typeof TABS)[number][0]): boolean {
  if (path === "/files") return !IS_REPORT && !isLaunched(job);
  if (path === "/checkpoints") return !isLaunched(job) && !(IS_REPORT && job.spec.script);
  return path !== "/workers" || !IS_REPORT || job.workers.length > 0;
}

function JobView({ job, stream }: { job: Job; stream: StreamState }) {
  const record = use(RecordContext);
  const tabs = TABS.filter(([path]) => hasTab(job, path));
  const nameOf = (name: string) => (name === "Workers" && isLaunched(job) ? "Ranks" : name);
  const badge = (
    <>
      <Standing job={job} hasEnded={record?.hasEnded} />
      <span role="status" className={styles.connection} data-state={stream}>
        {record ? (
          <>
            as of <Time at={record.recordedAt} />
          </>
        ) : (
          CONNECTION[stream]
        )}
      </span>
    </>
  );
  return (
    <Page
      title={job.name}
      state={IS_REPORT ? "report" : standing(job).toLowerCase()}
      badge={badge}
      actions={!IS_REPORT && <JobActions job={job} />}
    >
      {record?.notice}
      <Tabs label="Parts of the job" tabs={tabs.map(([path, name]) => [`/jobs/${job.job_id}${path}`, nameOf(name)])} />
      <Routes>
        {tabs.map(([path, , Tab]) => (
          <Route key={path} path={path} element={<Tab job={job} />} />
        ))}
      </Routes>
    </Page>
  );
}
