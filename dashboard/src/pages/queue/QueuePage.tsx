import { keepPreviousData } from "@tanstack/react-query";
import { Link } from "react-router";
import { api, type Schema } from "@/api/client";
import { every } from "@/api/queries";
import { to } from "@/model/addresses";
import { count, joined } from "@/model/format";
import { ALL_PROJECTS, may, useCaller } from "@/session/caller";
import { Card, Empty } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { Page } from "@/ui/Page";
import { useAddress } from "@/ui/useAddress";
import { QueueTable } from "./QueueTable";
import styles from "./queue.module.css";
import { Shares } from "./Shares";

const PAGE_JOBS = 50;
const MAX_OFFSET = 1_000_000;

export default function QueuePage() {
  const [address, change] = useAddress();
  const project = address.get("project") || undefined;
  const offset = Math.min(MAX_OFFSET, Math.max(0, Math.trunc(Number(address.get("offset"))) || 0));
  const query = api.useQuery(
    "get",
    "/api/queue",
    { params: { query: { project, offset, limit: PAGE_JOBS } } },
    // Rerender on every poll, since waiting times grow even if the queue stays the same.
    { ...every(), placeholderData: keepPreviousData, notifyOnChangeProps: "all" },
  );
  const projects = new Set([...(query.data?.shares ?? []).map((one) => one.project), ...(project ? [project] : [])]);
  const choice = (projects.size > 1 || project) && (
    <select
      aria-label="Project"
      value={project ?? ""}
      onChange={(event) => change({ project: event.target.value, offset: null })}
    >
      <option value="">All projects</option>
      {[...projects].map((name) => (
        <option key={name}>{name}</option>
      ))}
    </select>
  );
  return (
    <Page title="Queue" actions={choice}>
      <Loaded query={query}>
        {(queue) => (
          <div className={styles.layout}>
            <Waiting
              queue={queue}
              project={project}
              offset={offset}
              onPage={(next) => change({ offset: next || null })}
            />
            <Shares queue={queue} />
          </div>
        )}
      </Loaded>
    </Page>
  );
}

interface WaitingProps {
  queue: Schema["QueueView"];
  project?: string;
  offset: number;
  onPage(offset: number): void;
}

function Waiting({ queue: { jobs, total }, project, offset, onPage }: WaitingProps) {
  const seesAll = may(useCaller(), "read", ALL_PROJECTS);
  const lastPage = Math.max(0, Math.ceil(total / PAGE_JOBS) - 1) * PAGE_JOBS;
  const pager = (total > PAGE_JOBS || offset > 0) && (
    <>
      <span className="small soft">{jobs.length > 0 && `${count(offset + 1)} to ${count(offset + jobs.length)}`}</span>
      <button
        type="button"
        disabled={offset === 0}
        onClick={() => onPage(Math.min(lastPage, Math.max(0, offset - PAGE_JOBS)))}
      >
        Previous
      </button>
      <button type="button" disabled={offset + PAGE_JOBS >= total} onClick={() => onPage(offset + PAGE_JOBS)}>
        Next
      </button>
    </>
  );
  return (
    <Card title={joined("Waiting", total && count(total))} controls={pager}>
      {jobs.length > 0 ? (
        <>
          <QueueTable jobs={jobs} />
          <p className={`pad small soft ${styles.note}`}>
            This is the order of the moment: each start can give another project the turn.
            {!seesAll && " Places count only the jobs of your projects."}
            {jobs.some((job) => job.position === null) && " Other jobs pass those without a place."}
          </p>
        </>
      ) : total > 0 ? (
        <Empty>The queue is no longer this long. Go to the previous page.</Empty>
      ) : (
        <Empty>
          No job {project && `of ${project} `}is waiting. Those that run or are paused are among the{" "}
          <Link to={to.runs()}>runs</Link>.
        </Empty>
      )}
    </Card>
  );
}
