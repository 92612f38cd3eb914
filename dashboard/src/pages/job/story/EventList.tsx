import { useEffect, useRef } from "react";
import { anomalyTitle } from "@/model/anomalies";
import { count, duration, joined, plural } from "@/model/format";
import { isLaunched } from "@/model/setting";
import { Notice } from "@/ui/Notice";
import { Time } from "@/ui/Time";
import { useAddress } from "@/ui/useAddress";
import { isSettled, type Job, type TabProps } from "../job";
import { type Change, eventsOf, outputOf, withoutGeneration } from "./events";
import { IncidentDetails, Moment } from "./IncidentDetails";
import type { Failure, Incident, Timeline } from "./past";
import styles from "./story.module.css";

const AT_FIRST = 12;

interface Props extends TabProps {
  timeline: Timeline;
  incidents: readonly Incident[];
}

export function EventList({ job, timeline, incidents }: Props) {
  const [query, change] = useAddress();
  const asked = query.get("incident");
  const chosen = asked === null ? null : Number(asked);
  const events = eventsOf(job, timeline, incidents);
  const isChosen = (event: (typeof events)[number]) => "failure" in event && event.failure.number === chosen;
  const shown = query.has("events") ? events : events.filter((event, index) => index < AT_FIRST || isChosen(event));
  const newest = incidents.at(-1);
  // A failed job shows its last incident at the top. That may be a mere consequence, so expand the last with output.
  const telling =
    job.status === "FAILED" && newest && !outputOf(newest.cause).length
      ? incidents.findLast(({ cause }) => outputOf(cause).length)
      : newest;
  const forgotten = job.incidents - timeline.failures.length;
  return (
    <>
      {asked !== null && !timeline.failures.some(({ number }) => number === chosen) && (
        <Notice>Incident {asked} does not exist, or is no longer kept.</Notice>
      )}
      <ol className={styles.events}>
        {shown.map((event) =>
          "failure" in event ? (
            <IncidentItem
              key={event.failure.number}
              job={job}
              timeline={timeline}
              {...event}
              isChosen={isChosen(event)}
              isOpen={event.failure.number === (chosen ?? telling?.number)}
            />
          ) : (
            <ChangeItem key={`${event.at} ${event.title}`} {...event} />
          ),
        )}
      </ol>
      {(shown.length < events.length || forgotten > 0) && (
        <div className={`row ${styles.more}`}>
          {shown.length < events.length && (
            <button type="button" onClick={() => change({ events: "all" }, { replace: true })}>
              Show {count(events.length - shown.length)} more
            </button>
          )}
          {forgotten > 0 && <span className="small soft">Not kept: {plural(forgotten, "older incident")}.</span>}
        </div>
      )}
    </>
  );
}

function ChangeItem({ at, tone, title, reason }: Change) {
  return (
    <li className={styles.event} data-tone={tone}>
      <span className={styles.dot} />
      <span>{title}</span>
      {reason && <small>{withoutGeneration(reason)}</small>}
      <Time at={at} />
    </li>
  );
}

interface ItemProps extends TabProps {
  timeline: Timeline;
  failure: Failure;
  incident: Incident | undefined;
  isChosen: boolean;
  isOpen: boolean;
}

function IncidentItem({ job, timeline, failure, incident, isChosen, isOpen }: ItemProps) {
  const item = useRef<HTMLLIElement>(null);
  useEffect(() => {
    if (isChosen) item.current?.scrollIntoView({ block: "nearest" });
  }, [isChosen]);
  const next = timeline.periods.find(
    ({ generation, part }) => part === "recovering" && generation === incident?.next_generation,
  );
  const isLastCrash = timeline.failures.findLast(({ wentOn }) => !wentOn) === failure;
  return (
    <li ref={item} data-tone={failure.wentOn ? "warn" : "bad"} aria-current={isChosen || undefined}>
      <details open={isOpen}>
        <summary className={styles.event}>
          <span className={styles.number}>
            <span className="unseen">Incident </span>
            {failure.number}
          </span>
          <b>{withoutGeneration(failure.reason)}</b>
          <small>{joined(anomalyTitle(failure.kind), outcomeOf(job, failure, incident, isLastCrash))}</small>
          <Time at={failure.observed_at} />
        </summary>
        <div className={`stack tight ${styles.details}`}>
          {incident ? (
            <IncidentDetails job={job} incident={incident} failure={failure} continuation={next?.reason} />
          ) : (
            <>
              <p className="soft small">Its details are no longer kept.</p>
              <Moment job={job} at={failure.observed_at} until={failure.decided_at} rank={failure.rank} />
            </>
          )}
        </div>
      </details>
    </li>
  );
}

function outcomeOf(job: Job, failure: Failure, incident: Incident | undefined, isLast: boolean): string {
  const cost = failure.lost_s !== null && `cost ${duration(failure.lost_s)}`;
  if (!incident) return joined(cost);
  if (failure.wentOn) return "training was not interrupted";
  if (!incident.recovered_at) {
    return joined(!isLast ? "The recovery failed too" : isSettled(job) ? "Not recovered" : "Not recovered yet", cost);
  }
  const total = incident.phases_ms.total;
  const took = total === undefined ? "" : ` in ${duration(total / 1000)}`;
  const how = incident.remedy === "roll_back" ? `Rolled back to step ${count(incident.resume_step)}` : "Recovered";
  const as = isLaunched(job) ? "" : ` as generation ${incident.next_generation}`;
  return joined(
    `${incident.remedy ? how.toLowerCase() : how}${as}${took}`,
    incident.steps_lost !== null &&
      (incident.steps_lost ? `${plural(incident.steps_lost, "step")} done again` : "no step lost"),
    cost,
  );
}
