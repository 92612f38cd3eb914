import { type PointerEvent, useState } from "react";
import { useWidth } from "@/charts/useWidth";
import { count, plural } from "@/model/format";
import { dateAndTime } from "@/model/times";
import { useAddress } from "@/ui/useAddress";
import type { Timeline } from "../past";
import { around, clustered, holds, overlaps, type Span, shareOf, ticksOf } from "./axis";
import styles from "./lanes.module.css";
import type { Bar, Lane } from "./model";

const UNMEASURED_PX = 1000;
const PIN_PX = 30;
const DIAMOND_PX = 10;
const TICK_PX = 95;
const LEAST_LABEL_PX = 24;
const LEAST_DRAG_PX = 6;
const MOST_NAMED_STAYS = 5;

interface Props {
  timeline: Timeline;
  lanes: readonly Lane[];
  bars: readonly Bar[];
  span: Span;
  onZoom(span: Span): void;
}

const inPercent = (share: number) => `${(100 * share).toFixed(3)}%`;
const pointAt = (span: Span, at: number) => ({ left: inPercent(shareOf(span, at)) });

function stretchOf(span: Span, { from, to }: Span) {
  const [left, right] = [Math.max(0, shareOf(span, from)), Math.min(1, shareOf(span, to))];
  return { left: inPercent(left), width: inPercent(right - left) };
}

export function Plot({ timeline, lanes, bars, span, onZoom }: Props) {
  const [, change] = useAddress();
  const [axis, measured] = useWidth();
  const width = measured || UNMEASURED_PX;
  const [drag, setDrag] = useState<Span | null>(null);
  const msPerPx = (span.to - span.from) / width;
  // The ranks of a generation do everything together, so one bar spans all of their lanes.
  const heightOf = ({ ranks }: Bar) => inPercent(lanes.filter(({ first }) => first < ranks).length / lanes.length);
  const dragged = drag && { from: Math.min(drag.from, drag.to), to: Math.max(drag.from, drag.to) };

  const timeAt = (event: PointerEvent) =>
    span.from + (event.clientX - event.currentTarget.getBoundingClientRect().left) * msPerPx;
  const selects = {
    onPointerDown(event: PointerEvent) {
      if (event.button) return;
      event.currentTarget.setPointerCapture(event.pointerId);
      setDrag({ from: timeAt(event), to: timeAt(event) });
    },
    onPointerMove: (event: PointerEvent) => drag && setDrag({ from: drag.from, to: timeAt(event) }),
    onPointerCancel: () => setDrag(null),
    onPointerUp() {
      if (dragged && dragged.to - dragged.from > LEAST_DRAG_PX * msPerPx) onZoom(dragged);
      setDrag(null);
    },
  };

  return (
    <div className={styles.plot}>
      <span />
      <Marks timeline={timeline} span={span} msPerPx={msPerPx} onZoom={onZoom} />
      <div className={styles.names}>
        {lanes.map(({ first, last }) =>
          first === last ? (
            <span key={first}>rank {first}</span>
          ) : (
            <button
              key={first}
              type="button"
              title="Show only these ranks"
              onClick={() => change({ ranks: `${first}-${last}` })}
            >
              <span className="unseen">Ranks </span>
              {first}–{last}
            </button>
          ),
        )}
      </div>
      <div className={styles.field} {...selects}>
        {bars.map(
          (bar) =>
            overlaps(span, bar) && (
              <i
                key={bar.key}
                data-kind={bar.kind}
                data-inferred={bar.inferred || undefined}
                title={bar.title}
                style={{ ...stretchOf(span, bar), height: heightOf(bar) }}
              />
            ),
        )}
        {lanes.map((lane) => (
          <div key={lane.first} className={styles.track} role="img" aria-label={describe(lane)}>
            <LaneMarks lane={lane} span={span} msPerPx={msPerPx} />
          </div>
        ))}
        {dragged && <span className={styles.selection} style={stretchOf(span, dragged)} />}
      </div>
      <span />
      <div ref={axis} className={styles.axis} aria-hidden>
        {ticksOf(span, Math.max(3, width / TICK_PX)).map(
          ({ at, label }) =>
            span.to - at > (TICK_PX / 4) * msPerPx && (
              <span key={at} style={pointAt(span, at)}>
                {label}
              </span>
            ),
        )}
      </div>
    </div>
  );
}

function LaneMarks({ lane, span, msPerPx }: { lane: Lane; span: Span; msPerPx: number }) {
  const isRoomy = (stay: Span) =>
    Math.min(stay.to, span.to) - Math.max(stay.from, span.from) > LEAST_LABEL_PX * msPerPx;
  return (
    <>
      {lane.stays.filter(isRoomy).map((stay) => (
        <span key={stay.from} className={styles.stay} style={stretchOf(span, stay)}>
          <span data-move={stay.isMove || undefined}>
            {stay.isMove && stay.from >= span.from && "→ "}
            {stay.label}
          </span>
        </span>
      ))}
      {lane.failures.map(({ number, observed_at, reason }) => {
        const at = Date.parse(observed_at);
        return holds(span, at) && <b key={number} className={styles.cross} title={reason} style={pointAt(span, at)} />;
      })}
    </>
  );
}

/** The timeline's markers: checkpoints, and a numbered pin for each incident. Overlapping pins are merged. */
function Marks({ timeline, span, msPerPx, onZoom }: Pick<Props, "timeline" | "span" | "onZoom"> & { msPerPx: number }) {
  const [query, change] = useAddress();
  const shown = <T extends { at: number }>(items: T[]) =>
    items.filter(({ at }) => holds(span, at)).sort((a, b) => a.at - b.at);
  const commits = shown(timeline.checkpoints.map((one) => ({ ...one, at: Date.parse(one.committed_at) })));
  const failures = shown(timeline.failures.map((one) => ({ ...one, at: Date.parse(one.observed_at) })));
  return (
    <div className={styles.marks}>
      {clustered(commits, DIAMOND_PX * msPerPx).map((group) => (
        <i
          key={`${group[0].at} ${group[0].step}`}
          className={styles.diamond}
          data-gone={!group.some(({ kept }) => kept) || undefined}
          title={`Checkpoint of step ${count(group[0].step)} · ${dateAndTime(group[0].at)}${group.length > 1 ? `, and ${group.length - 1} more` : ""}`}
          style={pointAt(span, group[0].at)}
        />
      ))}
      {clustered(failures, PIN_PX * msPerPx).map((group) => {
        const [first, last] = [group[0], group.at(-1) ?? group[0]];
        const name =
          first === last
            ? `Incident ${first.number}: ${first.reason}`
            : `${group.length}× from incident ${first.number} on: zoom in`;
        return (
          <button
            key={first.number}
            type="button"
            className={styles.pin}
            data-tone={group.every(({ wentOn }) => wentOn) ? "warn" : "bad"}
            aria-label={name}
            aria-current={group.some(({ number }) => String(number) === query.get("incident")) || undefined}
            title={name}
            style={pointAt(span, first.at)}
            onClick={() => (first === last ? change({ incident: first.number }) : onZoom(around(first.at, last.at)))}
          >
            {first === last ? first.number : `${group.length}×`}
          </button>
        );
      })}
    </div>
  );
}

function describe({ first, last, stays, failures }: Lane): string {
  const who = first === last ? `Rank ${first}` : `Ranks ${first} to ${last}`;
  const nodes = stays.slice(-MOST_NAMED_STAYS).map(({ label }) => label);
  const where = nodes.length
    ? `${stays.length > nodes.length ? "lately " : ""}on ${nodes.join(", then ")}`
    : "no known node";
  return `${who}: ${where}; ${plural(failures.length, "failure")}`;
}
