import { useMemo } from "react";
import { messageOf } from "@/api/errors";
import { capital, figure, joined } from "@/model/format";
import { LineChart } from "../LineChart";
import { type Axis, extentOf, isNumber, isWithin, type Mark, nearest, type Range, rangeOf, valuesIn } from "../line";
import styles from "./metrics.module.css";
import { type Curve, lineOf, remarksOn, xOf } from "./model/curve";
import { MAX_SMOOTHING, zoomTo } from "./model/view";
import { type Moment, useSetting } from "./setting";
import { useCurves } from "./useCurves";

export const HEIGHTS = { small: 180, large: 300 };
/** The largest fraction by which the x axis extends to show a mark. A failure often comes just after the last point. */
const REACH = 0.25;

function markOf({ step, lastStep, time, ...mark }: Moment, axis: Axis, curve: Curve | undefined): Mark {
  const until = lastStep === undefined ? undefined : placeOn(axis, curve, lastStep);
  return { ...mark, x: placeOn(axis, curve, step, time), until };
}

function placeOn(axis: Axis, curve: Curve | undefined, step: number, time?: number): number {
  if (axis === "step" || !curve) return step;
  const near =
    curve.points[
      nearest(
        curve.points.map((point) => point.step),
        step,
      )
    ];
  return xOf({ step, time: time ?? near?.time ?? NaN }, axis, curve.origin);
}

function withMarks([low, high]: Range, marks: readonly Mark[]): Range | null {
  const reach = (high - low) * REACH;
  return rangeOf([low, high, ...marks.map(({ x }) => x).filter((x) => isWithin(x, [low - reach, high + reach]))]);
}

interface Props {
  metric: string;
  size: keyof typeof HEIGHTS;
  /** Extra text after the remarks below the chart. */
  note?: string;
}

/** A chart of one metric, fetched and displayed according to the page's `SettingContext`. */
export function MetricChart({ metric, size, note }: Props) {
  const { source, view, change, moments = [], highlight, hidden } = useSetting();
  const { axis, smoothing } = view;
  const { curves: all, error, isLoading } = useCurves(source, metric, axis, view.range, size === "large");
  const curves = useMemo(() => all?.filter((curve) => !hidden?.has(curve.colour)) ?? [], [all, hidden]);
  const lines = useMemo(
    () => curves.map((curve) => lineOf(curve, axis, view.range, smoothing / MAX_SMOOTHING)),
    [curves, axis, view.range, smoothing],
  );
  const marks = moments.map((moment) => markOf(moment, axis, curves[0]));
  const extent = extentOf(lines);
  const whole = extent && withMarks(extent, marks);
  const range = view.range ?? whole;
  const values = range ? valuesIn(lines, range) : [];
  const remarks = remarksOn(curves, values, view.log);
  if (extent && !values.length) remarks.unshift("no value in this range");
  const newest = size === "small" && source.curves === 1 ? curves[0]?.points.at(-1)?.value : undefined;

  let whenEmpty = source.curves > 1 ? "None of these has a curve of this metric." : "There is no curve to show.";
  if (!all) whenEmpty = error ? messageOf(error) : "";
  else if (all.length && !curves.length) whenEmpty = "All that have this metric are hidden.";

  return (
    <div aria-busy={isLoading}>
      {newest !== undefined && (
        <span className={styles.newest} title="The newest value">
          {figure(newest)}
        </span>
      )}
      <LineChart
        label={metric}
        lines={lines}
        axis={axis}
        height={HEIGHTS[size]}
        log={view.log && values.some((value) => isNumber(value) && value > 0)}
        marks={marks}
        range={range}
        highlight={highlight}
        named={source.curves > 1}
        legend={false}
        whenEmpty={whenEmpty}
        onZoom={change && whole ? (wanted) => change(zoomTo(wanted, axis, whole), { replace: true }) : undefined}
      />
      <p className={styles.remarks}>{capital(joined(...remarks, extent && note))}</p>
    </div>
  );
}
