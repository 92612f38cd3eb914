// What each column shows of a run.

import type { ReactNode } from "react";
import { Link } from "react-router";
import { to } from "@/model/addresses";
import { isDatasetProgram } from "@/model/datasetJobs";
import { count, duration, figure, joined } from "@/model/format";
import { isWaiting, standing, toneOf, waitsForData } from "@/model/statuses";
import { Progress, Status, Tags } from "@/ui/Status";
import { Time } from "@/ui/Time";
import styles from "./cells.module.css";
import { lossOf, namedBy, type Run, type Value, valueIn } from "./fields";
import { LABELS } from "./view";

export interface RunColumn {
  field: string;
  heading: string;
  /** A small label above the heading, such as "metric". */
  kind?: string;
  isNumber?: boolean;
  cell(run: Run): ReactNode;
  /** Format a group's mean and range in this column. */
  format?(value: number): string;
}

const NONE = <span className="soft">–</span>;
const SINGULAR = { metrics: "metric", params: "parameter", tags: "tag" };

export const NAME: RunColumn = { field: "name", heading: "Name", cell: (run) => <Name run={run} /> };

export const BUILT_IN: readonly RunColumn[] = [
  { field: "status", heading: "Status", cell: (run) => <Standing run={run} /> },
  { field: "step", heading: "Step", isNumber: true, cell: (run) => <Step run={run} />, format: count },
  {
    field: "loss",
    heading: "Loss",
    isNumber: true,
    cell: (run) => <span title={run.loss_metric ?? undefined}>{metricCell(lossOf(run))}</span>,
  },
  { field: LABELS, heading: "Group and tags", cell: (run) => <Labels run={run} /> },
  { field: "project", heading: "Project", cell: (run) => textCell(run.project) },
  { field: "submitted_by", heading: "Owner", cell: (run) => textCell(run.submitted_by || undefined) },
  {
    field: "workers",
    heading: "Workers",
    isNumber: true,
    cell: ({ ranks, world_size }) => (ranks && ranks !== world_size ? `${ranks} of ${world_size}` : world_size),
  },
  { field: "restarts", heading: "Restarts", isNumber: true, cell: (run) => run.restarts },
  { field: "duration_s", heading: "Duration", isNumber: true, cell: durationCell, format: duration },
  { field: "created_at", heading: "Created", isNumber: true, cell: (run) => timeCell(run.created_at) },
  { field: "started_at", heading: "Started", isNumber: true, cell: (run) => timeCell(run.started_at) },
  { field: "finished_at", heading: "Finished", isNumber: true, cell: (run) => timeCell(run.finished_at) },
  { field: "group", heading: "Group", cell: (run) => textCell(run.group || undefined) },
  { field: "notes", heading: "Notes", cell: (run) => textCell(run.notes || undefined) },
  { field: "run_id", heading: "Run ID", cell: (run) => <code>{run.run_id}</code> },
];

export function columnOf(field: string): RunColumn {
  const named = namedBy(field);
  if (!named)
    return [NAME, ...BUILT_IN].find((one) => one.field === field) ?? { field, heading: field, cell: () => NONE };
  const { kind, name } = named;
  const show = kind === "metrics" ? metricCell : textCell;
  const cell = (run: Run) => show(valueIn(run, kind, name));
  return { field, heading: name, kind: SINGULAR[kind], isNumber: kind !== "tags", cell };
}

/** Render a value as text, unrounded: the parameters of two runs may differ only in the last digit. */
export function textCell(value: Value | undefined): ReactNode {
  if (value === undefined) return NONE;
  const isTiny = typeof value === "number" && value !== 0 && Math.abs(value) < 0.001;
  const text = isTiny ? value.toExponential() : value === "" ? "✓" : String(value);
  return (
    <span className={styles.text} title={text}>
      {text}
    </span>
  );
}

function metricCell(value: Value | undefined): ReactNode {
  if (typeof value !== "number") return NONE;
  return <span className={Number.isFinite(value) ? undefined : "danger"}>{figure(value)}</span>;
}

function timeCell(at: string | null): ReactNode {
  return at === null ? (
    NONE
  ) : (
    <span className="soft">
      <Time at={at} relative />
    </span>
  );
}

function durationCell(run: Run): ReactNode {
  if (run.duration_s !== null) return duration(run.duration_s);
  return run.eta_s === null ? NONE : <span className="soft">{duration(run.eta_s)} left</span>;
}

function Name({ run }: { run: Run }) {
  return (
    <div>
      <Link className={styles.name} to={to.job(run.job_id)} title={run.name}>
        {run.name}
      </Link>
      <small className={styles.id}>{run.job_id}</small>
    </div>
  );
}

function Standing({ run }: { run: Run }) {
  // Drop the first part of "waiting to be scheduled; needs 4 slots", which the status pill already says.
  const reason = run.status === "QUEUED" ? run.reason.replace(/^[^;]*; /, "") : run.reason;
  const note = joined((isWaiting(run) || run.status === "FAILED") && reason, waitsForData(run) && "waits for data");
  return (
    <div title={run.reason}>
      <Status status={standing(run)} />
      {note && <small className={styles.note}>{note}</small>}
    </div>
  );
}

function Step({ run }: { run: Run }) {
  if (isDatasetProgram(run.params.script)) return NONE;
  const isUnderWay = run.progress !== null && run.status !== "COMPLETED";
  return (
    <div className={styles.step}>
      <span>
        {count(run.step)}
        {run.total_steps !== null && <span className={styles.total}> / {count(run.total_steps)}</span>}
      </span>
      {isUnderWay && <Progress value={run.progress ?? 0} label="Progress" tone={toneOf(standing(run))} />}
    </div>
  );
}

const MAX_TAGS = 3;

function Labels({ run }: { run: Run }) {
  const tags = Object.entries(run.tags);
  const more = tags.slice(MAX_TAGS).map(([name, value]) => (value ? `${name}=${value}` : name));
  return (
    <div className={styles.labels}>
      {run.group && (
        <Link
          className={styles.groupName}
          to={to.runs({ project: run.project, group: run.group })}
          title={`All runs of the group ${run.group}`}
        >
          {run.group}
        </Link>
      )}
      <Tags tags={Object.fromEntries(tags.slice(0, MAX_TAGS))} />
      {more.length > 0 && <small title={more.join("\n")}>+{more.length}</small>}
    </div>
  );
}
