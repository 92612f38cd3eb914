import type { ReactNode } from "react";
import { Link } from "react-router";
import { to } from "@/model/addresses";
import { capital, count, duration, joined, plural } from "@/model/format";
import { hasCluster, isLaunched } from "@/model/setting";
import { bareReason } from "@/model/statuses";
import { Time } from "@/ui/Time";
import { useAddress } from "@/ui/useAddress";
import type { TabProps } from "../job";
import { StackList } from "../workers/StackList";
import { ranksInWords } from "../workers/sentences";
import { blamedRank, outputOf, withoutGeneration } from "./events";
import { paragraphsOf } from "./evidence";
import { around } from "./lanes/axis";
import type { Failure, Incident } from "./past";
import styles from "./story.module.css";
import { Verdict } from "./Verdict";

/** How many of an incident's last output lines to show. The end of a traceback is its most useful part. */
const LAST_LINES = { fatal: 16, other: 8 };

const PHASES: Record<string, string> = {
  detect: "From its first sign until it was decided that the generation had failed",
  decide: "Until the next generation was formed: backoff, and waiting for slots",
  abort: "Until the survivors had left their collectives",
  rendezvous: "Until all ranks were connected",
  restore: "Until all ranks had the state",
  first_step: "Until all ranks had completed a step",
};

interface Props extends TabProps {
  incident: Incident;
  failure: Failure | undefined;
  /** The reason recorded for the generation that followed the incident. */
  continuation?: string;
  isFatal?: boolean;
}

export function IncidentDetails({ job, incident, failure, continuation, isFatal = false }: Props) {
  const { cause, verdict } = incident;
  const output = outputOf(cause);
  const reason = verdict?.summary ?? (isFatal ? job.reason : incident.reason);
  const isErrorNews = cause.error && !reason.includes(cause.error) && !output.at(-1)?.includes(cause.error);
  const sources = (isErrorNews || output.length > 0 || cause.stacks) && (
    <>
      {isErrorNews && <p className="mono">{cause.error}</p>}
      {output.length > 0 && <Output lines={output} most={LAST_LINES[isFatal ? "fatal" : "other"]} />}
      {cause.stacks && <StackList stacks={cause.stacks} />}
    </>
  );
  // A quotation of the most telling lines suffices, except for an exception, whose traceback people look for.
  const isQuoted =
    verdict?.kind !== "exception" && paragraphsOf(verdict?.evidence ?? []).some((paragraph) => paragraph.isQuoted);
  const generation = isLaunched(job) ? "" : `generation ${incident.generation}, `;
  const when = `${generation}after step ${count(incident.highest_step)}`;
  return (
    <>
      {verdict ? (
        <Verdict verdict={verdict} />
      ) : (
        isFatal && !job.reason.includes(bareReason(incident.reason)) && <p>{withoutGeneration(incident.reason)}</p>
      )}
      {isQuoted && sources ? (
        <details>
          <summary className="small soft">{cause.stacks ? "All stacks" : "The whole error"}</summary>
          <div className="stack tight">{sources}</div>
        </details>
      ) : (
        sources
      )}
      <Phases phases={incident.phases_ms} isFatal={isFatal} />
      <p className="small soft">
        {isFatal && (
          <>
            {isLaunched(job) ? "Failure" : "Incident"} {incident.number} · <Time at={incident.observed_at} /> ·{" "}
          </>
        )}
        {joined(
          isFatal ? when : capital(when),
          !cause.stacks && incident.collateral.length > 0 && `${ranksInWords(incident.collateral)} ended with it`,
          incident.source && `state: ${incident.source}`,
        )}
      </p>
      {continuation && !isLaunched(job) && <p className="small soft">Then {continuation}</p>}
      <Moment
        job={job}
        at={incident.observed_at}
        until={incident.first_step_at ?? incident.recovered_at ?? incident.decided_at}
        rank={blamedRank(cause.rank ?? null, verdict)}
        step={incident.highest_step}
      >
        {failure?.node && hasCluster(job) && <Link to={to.node(failure.node)}>Node {failure.node}</Link>}
        {hasCluster(job) && <Link to={to.job(job.job_id, { incident: incident.number })}>Link to this incident</Link>}
      </Moment>
    </>
  );
}

function Output({ lines, most }: { lines: string[]; most: number }) {
  const earlier = lines.length > most + 2 ? lines.slice(0, -most) : [];
  return (
    <div className={styles.output}>
      {earlier.length > 0 && (
        <details>
          <summary className="small soft">{plural(earlier.length, "earlier line")}</summary>
          <pre>{earlier.join("\n")}</pre>
        </details>
      )}
      <pre>{lines.slice(earlier.length).join("\n")}</pre>
    </div>
  );
}

function Phases({ phases, isFatal }: { phases: Incident["phases_ms"]; isFatal: boolean }) {
  const parts = Object.entries(phases).filter(([name]) => name !== "total");
  if (isFatal || !parts.length) return null;
  const sum = parts.reduce((all, [, ms]) => all + ms, 0);
  return (
    <div>
      <div className={styles.phaseBar}>
        {parts.map(([name, ms]) => ms > 0 && <i key={name} data-phase={name} style={{ flexGrow: (100 * ms) / sum }} />)}
      </div>
      <ul className={`legend ${styles.key}`} aria-label="Phases of the recovery">
        {parts.map(([name, ms]) => (
          <li key={name} title={PHASES[name]}>
            <i data-phase={name} />
            {name.replace("_", " ")} {duration(ms / 1000)}
          </li>
        ))}
      </ul>
    </div>
  );
}

interface MomentProps extends TabProps {
  at: string;
  until: string;
  rank: number | null | undefined;
  step?: number;
  children?: ReactNode;
}

/** Links to a moment of the job in its log, charts and timeline. */
export function Moment({ job, at, until, rank, step, children }: MomentProps) {
  const [, change] = useAddress();
  function zoom() {
    change({ ...around(Date.parse(at), Date.parse(until)) });
    document.getElementById("lanes")?.scrollIntoView({ block: "nearest" });
  }
  return (
    <div className={styles.links}>
      <Link to={to.logs(job.job_id, { at, rank })}>{rank == null ? "Log" : `Log of rank ${rank}`}</Link>
      {step !== undefined && <Link to={to.charts(job.job_id, { step })}>Curves at step {count(step)}</Link>}
      <button type="button" onClick={zoom}>
        Zoom the timeline
      </button>
      {children}
    </div>
  );
}
