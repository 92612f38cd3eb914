import type { Schema } from "@/api/client";
import { to } from "@/model/addresses";
import { count, figure, joined, plural } from "@/model/format";
import { isLaunched } from "@/model/setting";
import type { Tone } from "@/model/statuses";
import { Card } from "@/ui/Card";
import { Pill } from "@/ui/Status";
import { Table } from "@/ui/Table";
import { Time } from "@/ui/Time";
import { ClusterLink } from "../ClusterLink";
import type { TabProps } from "../job";
import { LabelsCard } from "./LabelsCard";
import { ResultCard } from "./ResultCard";
import { Row, Rows } from "./Rows";
import { SpecificationCard } from "./SpecificationCard";

const DIGEST_CHARACTERS = 12;
const TRACKER_TONES: Record<Schema["TrackerStatus"], Tone> = {
  PENDING: "idle",
  FOLLOWING: "go",
  RETRYING: "warn",
  FINISHED: "ok",
  ABANDONED: "bad",
};

export default function DetailsTab({ job }: TabProps) {
  return (
    <div className="stack">
      <div className="columns">
        <div className="stack">
          <ResultCard job={job} />
          {!isLaunched(job) && <LabelsCard job={job} />}
          <Origin job={job} />
        </div>
        <div className="stack">
          <SpecificationCard job={job} />
          <Trackers job={job} />
        </div>
      </div>
      <Datasets job={job} />
    </div>
  );
}

function Origin({ job }: TabProps) {
  const { init_from: start, continues, after, code } = job.spec;
  const link = (id: string) => (
    <ClusterLink job={job} className="mono" to={to.job(id)}>
      {id}
    </ClusterLink>
  );
  const times = Object.entries({
    [isLaunched(job) ? "Launched" : "Submitted"]: job.created_at,
    Started: job.started_at,
    Ended: job.finished_at,
  });
  const ids = Object.entries({ Job: job.job_id, Run: job.run_id, Code: code, Trace: job.trace_id });
  return (
    <Card title="Origin">
      <Rows>
        {!isLaunched(job) && (
          <>
            <Row name="Owner">
              {job.submitted_by || <span className="soft">unknown: the cluster had no accounts</span>}
            </Row>
            <Row name="Project">
              <ClusterLink job={job} to={to.runs({ project: job.project })}>
                {job.project}
              </ClusterLink>
            </Row>
          </>
        )}
        {start && (
          <Row name={start.weights_only || start.file ? "Weights from" : "Resumed from"}>
            {start.job ? link(start.job) : <code>{start.file}</code>}
            {start.job && (start.step == null ? ", its newest checkpoint then" : `, step ${count(start.step)}`)}
          </Row>
        )}
        {continues && <Row name="Continues">{link(continues)}</Row>}
        {after && <Row name="Follows">{link(after)}</Row>}
        {times.map(
          ([name, at]) =>
            at && (
              <Row key={name} name={name}>
                <Time at={at} />
              </Row>
            ),
        )}
        {ids.map(
          ([name, id]) =>
            id && (
              <Row key={name} name={name}>
                <code>{id}</code>
              </Row>
            ),
        )}
      </Rows>
    </Card>
  );
}

/** A table of the registered dataset versions that the job was pinned to at submission. */
function Datasets({ job }: TabProps) {
  const { datasets = [] } = job;
  if (!datasets.length) return null;
  const weights = datasets.reduce((sum, one) => sum + one.weight, 0);
  const reader = job.workers.length ? job.job_id : undefined;
  return (
    <Card title="Datasets">
      <Table
        label="Datasets"
        rows={datasets}
        keyOf={(one) => one.dataset}
        columns={[
          {
            heading: "Dataset",
            kind: "text",
            cell: (one) => (
              <ClusterLink job={job} to={to.dataset(one.dataset, job.project, reader)}>
                {one.dataset}
              </ClusterLink>
            ),
          },
          datasets.length > 1 && {
            heading: "Share",
            kind: "number",
            cell: (one) => `${figure((100 * one.weight) / weights)} %`,
          },
          { heading: "Samples", kind: "number", cell: (one) => count(one.samples) },
          {
            heading: "Order",
            cell: ({ lanes }) => (
              <span className="nowrap">
                {joined(lanes.order, plural(lanes.count, "lane"), `windows of ${lanes.window_chunks}`)}
              </span>
            ),
          },
          {
            heading: "Digest",
            cell: (one) => <code title={one.digest}>{one.digest.slice(0, DIGEST_CHARACTERS)}</code>,
          },
        ]}
      />
    </Card>
  );
}

function Trackers({ job }: TabProps) {
  const trackers = Object.entries(job.trackers ?? {});
  if (!trackers.length) return null;
  return (
    <Card title="Trackers">
      <Rows>
        {trackers.map(([name, { status, link, step, incomplete, last_error: error, last_error_at: errorAt }]) => (
          <Row key={name} name={name}>
            <div className="row">
              <Pill tone={TRACKER_TONES[status]}>{status.toLowerCase()}</Pill>
              {joined(step !== null && `has step ${count(step)}`, incomplete && "some metrics were lost")}
            </div>
            {/* Link only HTTP(S) URLs: `link` comes from a user's specification, and TensorBoard's is a directory. */}
            {link &&
              (/^https?:\/\//i.test(link) ? (
                <a href={link} target="_blank" rel="noreferrer">
                  {link}
                </a>
              ) : (
                <code>{link}</code>
              ))}
            {error && (
              <p className="small soft">
                Last error, <Time at={errorAt} relative />: {error}
              </p>
            )}
          </Row>
        ))}
      </Rows>
    </Card>
  );
}
