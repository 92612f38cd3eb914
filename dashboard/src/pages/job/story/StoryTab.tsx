import { use, useEffect, useMemo, useRef } from "react";
import { capital } from "@/model/format";
import { inUsersWords, isLaunched } from "@/model/setting";
import { Card } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { useAddress } from "@/ui/useAddress";
import { LeadChart } from "../charts/LeadChart";
import type { TabProps } from "../job";
import { RecordContext } from "../record";
import { EventList } from "./EventList";
import { fatalOf, reworded, withAnomalies } from "./events";
import { IncidentDetails } from "./IncidentDetails";
import { Lanes } from "./lanes/Lanes";
import { useIncidents, useTimeline } from "./past";
import { Summary } from "./Summary";
import styles from "./story.module.css";
import { Headlines } from "./Verdict";

export default function StoryTab({ job }: TabProps) {
  const [timeline, incidents] = [useTimeline(job), useIncidents(job)];
  const known = incidents.data ?? [];
  const whole = useMemo(
    () => timeline.data && reworded(withAnomalies(timeline.data, incidents.data ?? []), incidents.data ?? []),
    [timeline.data, incidents.data],
  );
  const fatal = fatalOf(job, known);
  const top = useRef<HTMLElement>(null);
  const [query] = useAddress();
  const isFatalChosen = fatal !== undefined && query.get("incident") === String(fatal.number);
  useEffect(() => {
    if (isFatalChosen) top.current?.scrollIntoView({ block: "nearest" });
  }, [isFatalChosen]);
  const terminal = use(RecordContext)?.terminal;
  // A run that was interrupted, as in a hang, has its explanation only on the terminal.
  const isExplained = fatal !== undefined || job.status === "COMPLETED";
  const past = {
    data: incidents.data && whole,
    error: timeline.error ?? incidents.error,
  };
  return (
    <div className="stack">
      {job.status === "FAILED" && (
        <section
          ref={top}
          data-chosen={isFatalChosen || undefined}
          className={`${styles.failed} stack tight pad`}
          aria-label="Why it failed"
        >
          <h2>Why it failed</h2>
          {fatal?.verdict ? (
            <p className={styles.headline}>{capital(fatal.verdict.summary)}.</p>
          ) : (
            <p>{inUsersWords(job, job.reason)}</p>
          )}
          {fatal && (
            <IncidentDetails
              job={job}
              incident={fatal}
              failure={timeline.data?.failures.find(({ number }) => number === fatal.number)}
              isFatal
            />
          )}
          {fatal?.verdict && !isLaunched(job) && <p className="small soft">{job.reason}</p>}
        </section>
      )}
      <Headlines job={job} incidents={known.filter((incident) => incident !== fatal)} />
      {!isExplained && terminal}
      <Summary job={job} timeline={timeline.data} />
      {whole && <Lanes job={job} timeline={whole} incidents={known} isOld={timeline.isOld} />}
      <div className="columns">
        <Card title="What happened">
          <Loaded query={past}>{(data) => <EventList job={job} timeline={data} incidents={known} />}</Loaded>
        </Card>
        <LeadChart job={job} />
      </div>
      {isExplained && terminal}
    </div>
  );
}
