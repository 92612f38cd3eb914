import { duration } from "@/model/format";
import { isLaunched } from "@/model/setting";
import type { Timeline } from "../past";
import { holds, overlaps, type Span } from "./axis";
import styles from "./lanes.module.css";
import { type Bar, type Lane, NAMES, secondsDrawn } from "./model";

interface Props {
  timeline: Timeline;
  lanes: readonly Lane[];
  bars: readonly Bar[];
  span: Span;
}

/** The timeline's legend, which lists exactly what is drawn within `span`. */
export function Key({ timeline, lanes, bars, span }: Props) {
  const commits = timeline.checkpoints.filter(({ committed_at }) => holds(span, Date.parse(committed_at)));
  const hasCross = lanes.some(({ failures }) => failures.some((one) => holds(span, Date.parse(one.observed_at))));
  const hasMove = lanes.some(({ stays }) => stays.some(({ isMove, from }) => isMove && holds(span, from)));
  const highest = lanes.at(-1)?.first ?? 0;
  const hasGap = bars.some((bar) => bar.ranks <= highest && overlaps(span, bar));
  return (
    <ul className="legend" aria-label="Legend of the timeline">
      {secondsDrawn(bars, span).map(([kind, seconds]) => (
        <li key={kind}>
          <i className={styles.swatch} data-kind={kind} />
          {NAMES[kind]} <b>{duration(seconds)}</b>
        </li>
      ))}
      {hasGap && (
        <li>
          <i className={styles.absent} />
          no such rank
        </li>
      )}
      {hasCross && (
        <li>
          <i className={styles.cross} />
          failed
        </li>
      )}
      {hasMove && <li>→ moved to this {isLaunched(timeline) ? "host" : "node"}</li>}
      {commits.length > 0 && (
        <li>
          <i className={styles.diamond} />
          checkpoint{commits.some(({ kept }) => !kept) && " (hollow: no longer kept)"}
        </li>
      )}
    </ul>
  );
}
