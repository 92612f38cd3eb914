import { useEffect, useMemo, useRef } from "react";
import { Card } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { useAddress } from "@/ui/useAddress";
import { LeadChart } from "../charts/LeadChart";
import type { TabProps } from "../job";
import { EventList } from "./EventList";
import { fatalOf, withAnomalies } from "./events";
import { IncidentDetails } from "./IncidentDetails";
import { Lanes } from "./lanes/Lanes";
import { useIncidents, useTimeline } from "./past";
import { Summary } from "./Summary";
import styles from "./story.module.css";

export default function StoryTab({ job }: TabProps) {
  const [timeline, incidents] = [useTimeline(job), useIncidents(job)];
  const known = incidents.data ?? [];
  const whole = useMemo(
    () => timeline.data && withAnomalies(timeline.data, incidents.data ?? []),
    [timeline.data, incidents.data],
  );
  const fatal = fatalOf(job, known);
  const top = useRef<HTMLElement>(null);
  const [query] = useAddress();
  const isFatalChosen = fatal !== undefined && query.get("incident") === String(fatal.number);
  useEffect(() => {
    if (isFatalChosen) top.current?.scrollIntoView({ block: "nearest" });
  }, [isFatalChosen]);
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
          <p>{job.reason}</p>
          {fatal && (
            <IncidentDetails
              job={job}
              incident={fatal}
              failure={timeline.data?.failures.find(({ number }) => number === fatal.number)}
              isFatal
            />
          )}
        </section>
      )}
      <Summary job={job} timeline={timeline.data} />
      {whole && <Lanes job={job} timeline={whole} incidents={known} isOld={timeline.isOld} />}
      <div className="columns">
        <Card title="What happened">
          <Loaded query={past}>{(data) => <EventList job={job} timeline={data} incidents={known} />}</Loaded>
        </Card>
        <LeadChart job={job} />
      </div>
    </div>
  );
}
