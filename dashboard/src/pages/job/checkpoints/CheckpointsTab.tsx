import { useState } from "react";
import { Link } from "react-router";
import { api, http } from "@/api/client";
import { ofJob } from "@/api/jobs";
import { every } from "@/api/queries";
import { to } from "@/model/addresses";
import { bytes, count, figure, joined, plural } from "@/model/format";
import { IS_REPORT } from "@/model/setting";
import { isDone } from "@/model/statuses";
import { may, useCaller } from "@/session/caller";
import { Card, Empty } from "@/ui/Card";
import { Dialog } from "@/ui/Dialog";
import { Form } from "@/ui/Form";
import { Loaded } from "@/ui/Loaded";
import { Notice } from "@/ui/Notice";
import { Pill } from "@/ui/Status";
import { type Column, Table } from "@/ui/Table";
import { Time } from "@/ui/Time";
import type { Job, TabProps } from "../job";
import { isSettled } from "../job";
import styles from "./checkpoints.module.css";
import { DownloadDialog } from "./DownloadDialog";
import { type Checkpoint, isSound, reasonsToKeep } from "./retention";
import { VerifyDialog } from "./VerifyDialog";

const FIRST_ROWS = 50;
const DEFAULT_COPIES = 2;
const DIALOGS = { Download: DownloadDialog, Verify: VerifyDialog, Delete: DeleteDialog };
type Verb = keyof typeof DIALOGS;

export default function CheckpointsTab({ job }: TabProps) {
  const query = api.useQuery("get", "/api/jobs/{job_id}/checkpoints", ofJob(job), every());
  const [asked, setAsked] = useState<{ verb: Verb; step: number } | null>(null);
  const Asked = asked && DIALOGS[asked.verb];
  const listed = query.data?.checkpoints ?? [];
  const size = bytes(listed.reduce((sum, one) => sum + one.size_bytes, 0));
  return (
    <Card
      title="Checkpoints"
      controls={listed.length > 0 && <span className="small soft">{`${count(listed.length)} kept, ${size}`}</span>}
    >
      <Loaded query={query}>
        {({ checkpoints, save_request = 0, saved_request = 0 }) => (
          <>
            {!isSettled(job) && save_request > saved_request && (
              <Notice tone="go">A checkpoint was asked for. It appears here once it is committed.</Notice>
            )}
            {checkpoints.length ? (
              <List job={job} checkpoints={checkpoints} ask={(verb, step) => setAsked({ verb, step })} />
            ) : (
              <Empty>{whyNone(job)}</Empty>
            )}
          </>
        )}
      </Loaded>
      {Asked && <Asked job={job} step={asked.step} onClose={() => setAsked(null)} />}
    </Card>
  );
}

function whyNone(job: Job) {
  const { script, checkpointing } = job.spec;
  if (script) {
    return (
      <>
        A script saves its state by itself. What it has written is under{" "}
        <Link to={`${to.job(job.job_id)}/files`}>Files</Link>.
      </>
    );
  }
  if (checkpointing?.enabled === false) return "This job was submitted with checkpointing.enabled false.";
  if (isSettled(job)) return "This job has left no checkpoint.";
  return `None yet. The job saves one every ${plural(checkpointing?.every_n_steps ?? 0, "step")}.`;
}

interface ListProps {
  job: Job;
  checkpoints: Checkpoint[];
  ask(verb: Verb, step: number): void;
}

function List({ job, checkpoints, ask }: ListProps) {
  const mayChange = may(useCaller(), "submit", job.project);
  const [showsAll, setShowsAll] = useState(false);
  const policy = job.spec.checkpointing ?? {};
  const reasons = reasonsToKeep(checkpoints, policy);
  const otherwise = isDone(job) ? "the job has ended" : "in use, or about to be retired";
  const rows = checkpoints.toReversed().slice(0, showsAll ? undefined : FIRST_ROWS);
  const button = (verb: Verb, { step }: Checkpoint) => (
    <button
      type="button"
      className={verb === "Delete" ? "danger" : undefined}
      aria-label={`${verb} step ${step}`}
      onClick={() => ask(verb, step)}
    >
      {verb}
    </button>
  );
  const columns: (Column<Checkpoint> | false)[] = [
    { heading: "Step", cell: ({ step }) => <Link to={to.charts(job.job_id, { step })}>{count(step)}</Link> },
    { heading: "State", cell: (one) => <State checkpoint={one} /> },
    checkpoints.some((one) => one.metric !== null || one.metric_not_finite) && {
      heading: policy.best_metric ?? "Metric",
      kind: "number",
      cell: (one) => figure(one.metric_not_finite ? Number(one.metric_not_finite) : one.metric),
    },
    {
      heading: "Size",
      kind: "number",
      cell: (one) => <span title={plural(one.shards, "shard")}>{bytes(one.size_bytes)}</span>,
    },
    { heading: "Committed", cell: (one) => <Time at={one.committed_at} /> },
    {
      heading: "Why it is kept",
      kind: "text",
      cell: (one) => (
        <span className="soft">
          {joined(...(reasons.get(one.step) ?? [])) || (isSound(one) ? otherwise : "for inspection")}
        </span>
      ),
    },
    !IS_REPORT && {
      heading: "Actions",
      unseen: true,
      cell: (one) => (
        <div className={styles.buttons}>
          {isSound(one) && button("Download", one)}
          {isSound(one) && mayChange && (
            <Link
              className="button"
              aria-label={`Continue from step ${one.step}`}
              to={to.submit({ job: job.job_id, step: one.step })}
            >
              Continue
            </Link>
          )}
          {mayChange && button("Verify", one)}
          {mayChange && button("Delete", one)}
        </div>
      ),
    },
  ];
  const store = checkpoints.at(-1)?.store;
  return (
    <>
      <Table label="Checkpoints" columns={columns} rows={rows} keyOf={(one) => one.step} />
      <div className={`row pad ${styles.foot}`}>
        <p className="small soft grow">
          {store === "local" ? (
            <>
              Each file is meant to be on the disks of {plural(policy.replicas ?? DEFAULT_COPIES, "node")}. Missing
              copies are counted for the whole cluster only, by <code>distroml doctor</code>.
            </>
          ) : (
            <>
              Stored in <code>{store}</code>.
            </>
          )}
        </p>
        {rows.length < checkpoints.length && (
          <button type="button" onClick={() => setShowsAll(true)}>
            Show all {count(checkpoints.length)}
          </button>
        )}
      </div>
    </>
  );
}

function State({ checkpoint }: { checkpoint: Checkpoint }) {
  if (isSound(checkpoint)) {
    return checkpoint.finite === false ? <Pill tone="warn">NaN or infinite</Pill> : <Pill tone="ok">committed</Pill>;
  }
  return (
    <>
      <Pill tone="bad">{checkpoint.status.toLowerCase()}</Pill>
      <p className={`small soft ${styles.reason}`}>{checkpoint.reason}</p>
    </>
  );
}

function DeleteDialog({ job, step, onClose }: { job: Job; step: number; onClose(): void }) {
  const params = { path: { job_id: job.job_id, step } };
  return (
    <Dialog title={`Delete the checkpoint of step ${count(step)}?`} onClose={onClose}>
      <Form
        danger
        confirm="Delete checkpoint"
        submit={() => http.DELETE("/api/jobs/{job_id}/checkpoints/{step}", { params })}
        onCancel={onClose}
        onDone={onClose}
      >
        <p>Its files are deleted from the store. This cannot be undone.</p>
      </Form>
    </Dialog>
  );
}
