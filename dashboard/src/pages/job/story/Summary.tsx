import { Link } from "react-router";
import { stepsInWords } from "@/model/anomalies";
import { now } from "@/model/clock";
import { bytesRead, worksOnDataset } from "@/model/datasetJobs";
import { bytes, count, duration, figure, joined, percent, plural } from "@/model/format";
import { lossName, metricsOf } from "@/model/metrics";
import { IS_REPORT, inUsersWords, isLaunched } from "@/model/setting";
import { isDone, isWaiting, toneOf } from "@/model/statuses";
import { dateAndTime } from "@/model/times";
import { Panel } from "@/ui/Card";
import { Fact, Facts } from "@/ui/Facts";
import { Notice } from "@/ui/Notice";
import { Progress, Tags } from "@/ui/Status";
import { isSettled, type Job, type TabProps } from "../job";
import { dataWait, strategyOf } from "../workers/sentences";
import { stragglersOf } from "../workers/stragglers";
import { Protection } from "./Protection";
import type { Timeline } from "./past";
import styles from "./story.module.css";
import { Unstored } from "./Unstored";

interface Props extends TabProps {
  timeline: Timeline | undefined;
}

/** Return whether the job is a script that has not reported its total steps, which is optional. */
const isEndless = (job: Job) => Boolean(job.spec.script) && !job.total_steps;

/** Round a fraction down to 0.1 %, so that no run with failures shows 100 %. */
const roundedDown = (share: number) => Math.floor(1000 * share) / 1000;

export function Summary({ job, timeline }: Props) {
  const waitsForData = dataWait(job.workers);
  const stragglers = stragglersOf(job);
  // Drop the message about unstored results from the reason, since it has its own notice.
  const said = job.unstored?.length === 1 ? job.reason.replace(`; ${job.unstored[0]?.message}`, "") : job.reason;
  const reason = IS_REPORT && !isDone(job) ? `Last known: ${inUsersWords(job, said)}` : inUsersWords(job, said);
  const progress = job.status === "COMPLETED" ? 1 : job.total_steps ? job.step / job.total_steps : 0;
  return (
    <Panel>
      <div className={styles.summary}>
        <Figures job={job} timeline={timeline} />
        {!isEndless(job) && <Progress value={progress} label="Progress" tone={toneOf(job.status)} />}
        <div className="row soft small">
          <div className={styles.reason} aria-live="polite">
            {isWaiting(job) ? <Notice>{reason}</Notice> : job.status !== "FAILED" && <p>{reason}</p>}
          </div>
          <span className="grow" />
          <Tags tags={job.tags} />
          {!isLaunched(job) && (
            <>
              <p>
                {joined(
                  job.project && `project ${job.project}`,
                  job.group && `group ${job.group}`,
                  job.submitted_by && `by ${job.submitted_by}`,
                  job.layout && strategyOf(job.layout),
                )}
              </p>
              <p className="mono">{joined(job.job_id, job.run_id)}</p>
            </>
          )}
        </div>
        <Unstored job={job} />
        {job.protection && <Protection forecast={job.protection} />}
        {waitsForData && <Notice>{waitsForData}</Notice>}
        {job.not_finite_step != null && (
          <Notice tone="bad">The loss was NaN or infinite at step {count(job.not_finite_step)}.</Notice>
        )}
        {job.audits_all && !isSettled(job) && (
          <Notice>It cannot run without a host that miscalculates, so each step is computed twice and compared.</Notice>
        )}
        {job.skipped_steps?.length ? (
          <Notice tone="idle">Batches left out: {stepsInWords(job.skipped_steps)}.</Notice>
        ) : null}
        {job.layout?.warning && <Notice>{job.layout.warning}</Notice>}
        {stragglers?.isSevere && (
          <Notice>
            {stragglers.sentence} <Link to={`/jobs/${job.job_id}/workers`}>See the workers</Link>
          </Notice>
        )}
        {job.spec.script && <pre className={styles.command}>{job.spec.script}</pre>}
        {job.notes && <p className={styles.notes}>{job.notes}</p>}
      </div>
    </Panel>
  );
}

function Figures({ job, timeline }: Props) {
  const metrics = metricsOf(job);
  const { script } = job.spec;
  const lostS = timeline?.losses.reduce((sum, loss) => sum + loss.seconds, 0);
  const showsNoStep = script && !job.step && !worksOnDataset(job);
  const saved = job.checkpoints.newest_step;
  return (
    <Facts>
      <Fact
        name="Goodput"
        detail={
          lostS
            ? `${duration(lostS)} lost to failures`
            : showsNoStep
              ? "no step seen, so all running time counts"
              : "share of useful training"
        }
      >
        {percent(timeline?.goodput && roundedDown(timeline.goodput))}
      </Fact>
      {worksOnDataset(job) ? <ReadFact job={job} /> : <TrainingFacts job={job} />}
      <TimeFact job={job} timeline={timeline} />
      {isLaunched(job) ? (
        <Fact name="Restarts">{count(job.generation && job.generation - 1)}</Fact>
      ) : (
        <Fact name="Incidents" detail={joined(plural(job.restarts, "restart"), `generation ${job.generation}`)}>
          {count(job.incidents)}
        </Fact>
      )}
      {!script && <Fact name="Samples/s">{figure(metrics.get("throughput"))}</Fact>}
      {metrics.has("data_wait") && (
        <Fact name="Data wait" detail="in the last step">
          {duration(metrics.get("data_wait"))}
        </Fact>
      )}
      {!script && <Fact name="Checkpoint">{saved === null ? "none" : `step ${count(saved)}`}</Fact>}
      {!IS_REPORT && script && job.workers.length > 0 && <StandbyFact job={job} />}
    </Facts>
  );
}

function TrainingFacts({ job }: TabProps) {
  const metrics = metricsOf(job);
  const lossMetric = lossName([...metrics.keys()]) ?? "loss";
  return (
    <>
      <Fact name="Step" detail={!job.spec.script && `epoch ${count(job.epoch)}`}>
        {count(job.step)}
        {job.total_steps ? <span className={styles.total}> of {count(job.total_steps)}</span> : null}
      </Fact>
      <Fact
        name="Loss"
        detail={joined(
          lossMetric !== "loss" && lossMetric,
          metrics.has("accuracy") && `accuracy ${figure(metrics.get("accuracy"))}`,
        )}
      >
        {figure(metrics.get(lossMetric))}
      </Fact>
    </>
  );
}

function ReadFact({ job }: TabProps) {
  const read = bytesRead(job);
  return (
    <Fact name="Read" detail={read && `of ${bytes(read.total)}`}>
      {bytes(read?.done)}
    </Fact>
  );
}

function TimeFact({ job, timeline }: Props) {
  const known = job.finished_at ?? timeline?.as_of;
  const end = known ? Date.parse(known) : now();
  const since = (time: string | null) => duration(time ? Math.max(0, end - Date.parse(time)) / 1000 : null);
  const pausedS = timeline?.seconds.paused;
  const paused = pausedS ? `${duration(pausedS)} of it paused` : undefined;
  const [name, value, detail] = isDone(job)
    ? ["Took", since(job.started_at), job.started_at && paused]
    : IS_REPORT
      ? ["Had run for", since(job.started_at), paused]
      : isWaiting(job)
        ? ["Waiting for", since(waitsSince(job, timeline)), `since ${dateAndTime(waitsSince(job, timeline))}`]
        : isEndless(job)
          ? ["Running for", since(job.started_at), paused]
          : ["Time left", duration(job.eta_s), `after ${since(job.started_at)}`];
  return (
    <Fact name={name} detail={detail}>
      {value}
    </Fact>
  );
}

/** Return when the job's current wait began. `changed_at` is only a fallback, since even a new tag updates it. */
const waitsSince = (job: Job, timeline: Timeline | undefined) => timeline?.periods.at(-1)?.began_at ?? job.changed_at;

function StandbyFact({ job }: TabProps) {
  if (!job.spec.standby) return <Fact name="Standby">off</Fact>;
  const ready = job.workers.flatMap(({ standby }) => (standby?.ready ? [standby] : []));
  const memory = ready.reduce((sum, standby) => sum + (standby.memory_bytes ?? 0), 0);
  return (
    <Fact name="Standby ready" detail={memory > 0 && bytes(memory)}>
      {ready.length} of {job.workers.length}
    </Fact>
  );
}
