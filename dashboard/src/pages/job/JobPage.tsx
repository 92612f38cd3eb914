import { lazy, Suspense } from "react";
import { Route, Routes, useParams } from "react-router";
import { api } from "@/api/client";
import { every } from "@/api/queries";
import { standing } from "@/model/statuses";
import { Loaded } from "@/ui/Loaded";
import { Page } from "@/ui/Page";
import { Status } from "@/ui/Status";
import { Tabs } from "@/ui/Tabs";
import { JobActions } from "./actions/JobActions";
import { type Job, ofJob } from "./job";

const TABS = [
  ["", "Story", lazy(() => import("./story/StoryTab"))],
  ["/charts", "Charts", lazy(() => import("./charts/ChartsTab"))],
  ["/logs", "Logs", lazy(() => import("./logs/LogsTab"))],
  ["/workers", "Workers", lazy(() => import("./workers/WorkersTab"))],
  ["/checkpoints", "Checkpoints", lazy(() => import("./checkpoints/CheckpointsTab"))],
  ["/files", "Files", lazy(() => import("./files/FilesTab"))],
  ["/details", "Details", lazy(() => import("./details/DetailsTab"))],
] as const;

export default function JobPage() {
  const { jobId = "" } = useParams();
  const query = api.useQuery("get", "/api/jobs/{job_id}", ofJob({ job_id: jobId }), every());
  return <Loaded query={query}>{(job) => <JobView key={job.job_id} job={job} />}</Loaded>;
}

function JobView({ job }: { job: Job }) {
  return (
    <Page title={job.name} badge={<Status status={standing(job)} />} actions={<JobActions job={job} />}>
      <Tabs label="Parts of the job" tabs={TABS.map(([path, name]) => [`/jobs/${job.job_id}${path}`, name])} />
      <Suspense>
        <Routes>
          {TABS.map(([path, , Tab]) => (
            <Route key={path} path={path} element={<Tab job={job} />} />
          ))}
        </Routes>
      </Suspense>
    </Page>
  );
}
