import { useMemo } from "react";
import { now } from "@/model/clock";
import { dateAndTime, duration } from "@/model/format";
import { isDone } from "@/model/statuses";
import { Card } from "@/ui/Card";
import { useAddress } from "@/ui/useAddress";
import type { TabProps } from "../../job";
import type { Incident, Timeline } from "../past";
import story from "../story.module.css";
import { moved, type Span, wholeOf, within } from "./axis";
import styles from "./lanes.module.css";
import { barsOf, type Kind, lanesOf, NAMES, ranksOf } from "./model";
import { Plot } from "./Plot";

interface Props extends TabProps {
  timeline: Timeline;
  incidents: readonly Incident[];
}

/** A lane for each rank over wall time. */
export function Lanes({ job, timeline, incidents }: Props) {
  const [query, change] = useAddress();
  const size = Math.max(job.world_size, ...timeline.generations.map(({ world_size }) => world_size));
  const { first, last } = ranksOf(query.get("ranks"), size);
  const isScript = Boolean(job.spec.script);
  const lanes = useMemo(() => lanesOf(timeline, { first, last }), [timeline, first, last]);
  const bars = useMemo(() => barsOf(timeline, isScript ? incidents : []), [timeline, incidents, isScript]);
  if (!job.started_at || !timeline.periods.length) return null;

  const whole = wholeOf(timeline.periods, Math.max(Date.parse(timeline.as_of), isDone(job) ? 0 : now()));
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
        {duration((span.to - span.from) / 1000)} from {dateAndTime(span.from)}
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
        <Key timeline={timeline} />
        <Limits timeline={timeline} />
      </div>
    </Card>
  );
}

function Key({ timeline }: { timeline: Timeline }) {
  const seconds = (kind: Kind) => timeline.seconds[kind] ?? 0;
  const kinds = (Object.keys(NAMES) as Kind[]).filter((kind) =>
    kind === "failing" ? timeline.failures.length : seconds(kind) || timeline.periods.some(({ part }) => part === kind),
  );
  return (
    <ul className={story.key} aria-label="Where the time went">
      {kinds.map((kind) => (
        <li key={kind}>
          <i className={styles.swatch} data-kind={kind} />
          {NAMES[kind]} {seconds(kind) > 0 && <b>{duration(seconds(kind))}</b>}
        </li>
      ))}
      {timeline.checkpoints.length > 0 && (
        <li>
          <i className={styles.diamond} />
          checkpoint{timeline.checkpoints.some(({ kept }) => !kept) && " (hollow: no longer kept)"}
        </li>
      )}
    </ul>
  );
}

function Limits({ timeline: { periods, dropped_periods } }: { timeline: Timeline }) {
  const inferredUntil = periods.findLast(({ inferred }) => inferred)?.ended_at;
  const [first] = periods;
  return (
    <>
      {dropped_periods > 0 && first && (
        <p className="small soft">
          What happened before {dateAndTime(first.began_at)} is no longer kept. Goodput and the totals include it.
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
