// The jobs that register, verify and prepare datasets.

import { Link } from "react-router";
import { api, type Schema } from "@/api/client";
import { every } from "@/api/queries";
import { to } from "@/model/addresses";
import { bytesRead } from "@/model/datasetJobs";
import { bytes, count, joined, plural } from "@/model/format";
import type { Tone } from "@/model/statuses";
import { Card } from "@/ui/Card";
import { Pill, Progress } from "@/ui/Status";
import { type Column, Table } from "@/ui/Table";
import { Time } from "@/ui/Time";
import { Note } from "./Note";

type Task = Schema["TaskView"];

const MAX_TASKS = 20;
const KINDS: Record<Task["kind"], string> = { index: "registration", verify: "verification", prepare: "preparation" };
const TONES: Record<Task["status"], Tone> = { running: "go", done: "ok", failed: "bad" };

const isRunning = (task: Task) => task.status === "running";

const COLUMNS: Column<Task>[] = [
  {
    heading: "Dataset",
    kind: "text",
    cell: ({ dataset, name, project, url }) => (
      <>
        {dataset ? <Link to={to.dataset(dataset.reference, project)}>{dataset.reference}</Link> : name}
        <Note>{url}</Note>
      </>
    ),
  },
  { heading: "Project", cell: (task) => task.project },
  { heading: "Job", cell: (task) => <Link to={to.job(task.job_id)}>{KINDS[task.kind] ?? task.kind}</Link> },
  { heading: "Status", cell: (task) => <Pill tone={TONES[task.status]}>{task.status}</Pill> },
  {
    heading: "Progress",
    kind: "text",
    cell: (task) =>
      isRunning(task) ? (
        <BytesRead jobId={task.job_id} />
      ) : (
        <>
          {task.reason}
          {[...new Set(task.notes)].map((note) => (
            <Note key={note}>{note}</Note>
          ))}
        </>
      ),
  },
  { heading: "Begun", kind: "number", cell: (task) => <Time at={task.created_at} relative /> },
];

export function Tasks({ tasks }: { tasks: Task[] }) {
  const shown = tasks.toSorted((a, b) => Number(isRunning(b)) - Number(isRunning(a))).slice(0, MAX_TASKS);
  const more = tasks.length > MAX_TASKS && (
    <Note>
      {MAX_TASKS} of {count(tasks.length)}: the running ones, then the newest
    </Note>
  );
  return (
    <Card title="Tasks" controls={more}>
      <Table label="Tasks" columns={COLUMNS} rows={shown} keyOf={(task) => task.job_id} />
    </Card>
  );
}

/** The progress of a task's job in bytes read. Empty if the job is gone, since a task outlives its job. */
function BytesRead({ jobId }: { jobId: string }) {
  const job = api.useQuery("get", "/api/jobs/{job_id}", { params: { path: { job_id: jobId } } }, every()).data;
  if (!job) return null;
  const [read, files] = [bytesRead(job), job.metrics.total_files];
  if (job.status === "COMPLETED") return <Note>The files are read; the result is being stored.</Note>;
  if (job.status !== "RUNNING") return <Note>{job.reason}</Note>;
  if (!read) return <Note>Listing the files.</Note>;
  const [done, total] = [read.done ?? 0, read.total];
  return (
    <>
      <Progress value={done / total} label="Progress" />
      <Note>{joined(`${bytes(done)} of ${bytes(total)}`, files && plural(files, "file"))}</Note>
    </>
  );
}
