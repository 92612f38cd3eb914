// SVG elements and sizes shared by the parallel-coordinates plot and the scatter plot.

import type { ReactNode } from "react";
import { penOf, useLook } from "@/charts/palette";
import type { Run } from "../runs";
import { shortened } from "./axis";
import { type Dimension, readingOf } from "./dimension";
import styles from "./plots.module.css";

export const PIXELS_PER_CHARACTER = 7;
/** The estimated width of a character in a title, which is larger than a label and bold. */
const PIXELS_PER_TITLE_CHARACTER = 8.5;
const [LEAST_HEIGHT, PIXELS_PER_LABEL] = [280, 15];

export interface RunMarks {
  runs: readonly Run[];
  highlight: number | null;
  onPoint(index: number | null): void;
}

/** Return the height in pixels that vertical axes need to fit their tick labels. */
export const heightFor = (dimensions: readonly Dimension[]) =>
  Math.max(LEAST_HEIGHT, ...dimensions.map(({ axis }) => axis.ticks.length * PIXELS_PER_LABEL));

interface LabelProps {
  text: string;
  /** The width available for the text, in pixels. */
  room: number;
  x: number;
  y: number;
  anchor: "start" | "middle" | "end";
  isTitle?: boolean;
  turned?: boolean;
}

export function Label({ text, room, x, y, anchor, isTitle, turned }: LabelProps) {
  const short = shortened(
    text,
    Math.max(5, Math.floor(room / (isTitle ? PIXELS_PER_TITLE_CHARACTER : PIXELS_PER_CHARACTER))),
  );
  return (
    <text
      className={isTitle ? styles.title : styles.label}
      transform={`translate(${x} ${y}) rotate(${turned ? -40 : 0})`}
      textAnchor={anchor}
    >
      {short !== text && <title>{text}</title>}
      {short}
    </text>
  );
}

/** A shape for each run in its colour, the highlighted one above the others. */
export function Runs({ runs, highlight, onPoint, shape }: RunMarks & { shape(run: Run): ReactNode }) {
  const look = useLook();
  const paint = (run: Run) => {
    const { colour, dash } = penOf(run.index, look);
    return { color: colour, strokeDasharray: dash.join(" ") };
  };
  const highlighted = runs.find((run) => run.index === highlight);
  return (
    <>
      <g className={styles.runs} data-faint={Boolean(highlighted)} onPointerLeave={() => onPoint(null)}>
        {runs.map((run) => (
          <g key={run.index} {...paint(run)} onPointerEnter={() => onPoint(run.index)}>
            {shape(run)}
          </g>
        ))}
      </g>
      {highlighted && (
        <g className={styles.highlighted} {...paint(highlighted)}>
          {shape(highlighted)}
        </g>
      )}
    </>
  );
}

/** Return a plot's text alternative for screen readers. */
export const describe = (title: string, runs: readonly Run[], dimensions: readonly Dimension[]) =>
  `${title}. ${runs.map((run) => readingOf(run, dimensions)).join("; ")}`;
