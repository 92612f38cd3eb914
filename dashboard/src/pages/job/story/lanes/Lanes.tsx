import { useMemo } from "react";
import { duration } from "@/model/format";
import { dateAndTime, withZone } from "@/model/times";
import { Card } from "@/ui/Card";
import { Notice } from "@/ui/Notice";
import { useAddress } from "@/ui/useAddress";
import type { TabProps } from "../../job";
import type { Incident, Timeline } from "../past";
import { moved, type Span, wholeOf, within } from "./axis";
import { Key } from "./Key";
import styles from "./lanes.module.css";
import { barsOf, lanesOf, ranksOf } from "./model";
import { Plot } from "./Plot";

interface Props extends TabProps {
  timeline: Timeline;
  incidents: readonly Incident[];
  /** Whether `timeline` may be stale, because the job may have progressed since it was fetched. */
  isOld: boolean;
}

/** The job's timeline chart, with a lane for each rank over wall-clock time. */
export function Lanes({ job, timeline, incidents, isOld }: Props) {
  const [query, change] = useAddress();
  const size = Math.max(job.world_size, ...timeline.generations.map(({ world_size }) => world_size));
  const { first, last } = ranksOf(query.get("ranks"), size);
  const isScript = Boolean(job.spec.script);
  const lanes = useMemo(() => lanesOf(timeline, { first, last }), [timeline, first, last]);
  const bars = useMemo(() => barsOf(timeline, isScript ? incidents : []), [timeline, incidents, isScript]);
  if (!job.started_at || !timeline.periods.length) return null;

  // End at `as_of`, not now: nothing is known about the time since the node's last response.
  const whole = wholeOf(timeline.periods, Date.parse(timeline.as_of));
  const zoomed = within(whole, { from: Number(query.get("from")), to: Number(query.get("to")) });
  const span = zoomed ?? whole;
  const show = (wanted: Span) => change({ from: null, to: null, ...within(whole, wanted) }, { replace: true });
  const control = (name: string, sign: string, scale: number, shift: number, disabled: boolean) => (
    <button
      type="button"
      aria-label={name}
      title={name}
      disabled={disabled}
      onClick={() => show(moved(whole, span, scale, shift))}
    >
      {sign}
    </button>
  );
  const controls = (
    <div className={styles.controls}>
      <span className="small soft">
        {duration((span.to - span.from) / 1000)} from {withZone(span.from)}
      </span>
      {last - first + 1 < size && (
        <button type="button" onClick={() => change({ ranks: null })}>
          All ranks
        </button>
      )}
      {zoomed && (
        <button type="button" onClick={() => show(whole)}>
          Whole run
        </button>
      )}
      <span className="nowrap">
        {control("Earlier", "‹", 1, -0.5, span.from <= whole.from)}
        {control("Zoom out", "−", 2, 0, !zoomed)}
        {control("Zoom in", "+", 0.5, 0, false)}
        {control("Later", "›", 1, 0.5, span.to >= whole.to)}
      </span>
    </div>
  );
  return (
    <Card title="Timeline" controls={controls}>
      <div id="lanes" className="stack tight pad">
        <Plot timeline={timeline} lanes={lanes} bars={bars} span={span} onZoom={show} />
        <Key timeline={timeline} lanes={lanes} bars={bars} span={span} />
        <Limits timeline={timeline} whole={whole} isOld={isOld} />
      </div>
    </Card>
  );
}

function Limits({ timeline, whole, isOld }: { timeline: Timeline; whole: Span; isOld: boolean }) {
  const { periods, dropped_periods } = timeline;
  const inferredUntil = periods.findLast(({ inferred }) => inferred)?.ended_at;
  const [first] = periods;
  const queuedMs = first ? whole.from - Date.parse(first.began_at) : 0;
  return (
    <>
      {isOld && (
        <Notice>The lanes end at {dateAndTime(whole.to)}. What the job has done since is not known here.</Notice>
      )}
      {queuedMs > 0 && <p className="small soft">Not drawn: {duration(queuedMs / 1000)} in the queue before.</p>}
      {dropped_periods > 0 && first && (
        <p className="small soft">
          What happened before {dateAndTime(first.began_at)} is no longer kept. Goodput includes it.
        </p>
      )}
      {inferredUntil && (
        <p className="small soft">
          The pale part, until {dateAndTime(inferredUntil)}, is inferred from incidents: the cluster recorded no
          timelines before its upgrade to level 13. Pauses, moves and earlier nodes are missing there.
        </p>
      )}
    </>
  );
}
