import { figure } from "@/model/format";
import styles from "./charts.module.css";
import { describe, extentOf, type Line, type Range } from "./line";
import { Canvas } from "./plot/Canvas";
import { Cursor } from "./plot/Cursor";
import { type Drawing, pictureOf } from "./plot/picture";
import { Swatch } from "./Swatch";
import { useWidth } from "./useWidth";

export type { Line, Mark, Range } from "./line";

interface Props extends Partial<Drawing> {
  /** The chart's subject, such as "Slots in use". The text alternative begins with it. */
  label: string;
  lines: readonly Line[];
  /** The visible x range; by default the extent of the lines. */
  range?: Range | null;
  /** The callback that enables zooming. Dragging and the keys + and - pass a range; a double click and 0 pass null. */
  onZoom?(range: Range | null): void;
  /** Whether to show a legend; by default only for several lines. */
  legend?: boolean;
  /** The text to show instead of the chart when there are no points. */
  whenEmpty?: string;
}

/**
 * A line chart over time or steps, as wide as its parent:
 * `<LineChart label="Disk" axis="time" lines={[{ name: "used", x: unixMs, y: used }]} format={bytes} min={0} />`.
 */
export function LineChart({ label, range, onZoom, legend, whenEmpty = "There are no values yet.", ...given }: Props) {
  const { lines, axis = "time", format = figure, height = 200, marks = [] } = given;
  const [ref, width] = useWidth();
  const extent = extentOf(lines);
  const picture = extent && pictureOf({ ...given, axis, format, height, marks }, range ?? extent);
  return (
    <div>
      <div ref={ref} className={styles.chart} style={{ height }}>
        {picture ? (
          <>
            <Canvas
              picture={picture}
              width={width}
              description={describe(label, lines, axis, range ?? extent, format)}
            />
            <Cursor label={label} picture={picture} onZoom={onZoom} />
          </>
        ) : (
          <p className={styles.empty}>{whenEmpty}</p>
        )}
      </div>
      {(legend ?? lines.length > 1) && <Legend lines={lines} />}
    </div>
  );
}

export function Legend({ lines }: { lines: readonly Pick<Line, "name" | "colour">[] }) {
  const entries = lines.map(({ name, colour }, i) => ({ name, colour: colour ?? i }));
  return (
    <ul className={styles.legend} aria-label="Legend">
      {entries.map(({ name, colour }) => (
        <li key={colour}>
          <Swatch colour={colour} />
          <span className={styles.name}>{name}</span>
        </li>
      ))}
    </ul>
  );
}
