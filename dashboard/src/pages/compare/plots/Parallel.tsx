import { useWidth } from "@/charts/useWidth";
import type { Run } from "../runs";
import type { Dimension } from "./dimension";
import { describe, heightFor, Label, type RunMarks, Runs } from "./marks";
import styles from "./plots.module.css";

const [TOP, BOTTOM, LEAST_GAP, MOST_SIDE] = [40, 14, 110, 120];

export function Parallel({ dimensions, ...marks }: RunMarks & { dimensions: readonly Dimension[] }) {
  const [ref, available] = useWidth();
  const width = Math.max(available, dimensions.length * LEAST_GAP);
  const height = heightFor(dimensions);
  const side = Math.min(MOST_SIDE, width / dimensions.length / 2);
  const gap = (width - 2 * side) / Math.max(1, dimensions.length - 1);
  const xOf = (i: number) => (dimensions.length > 1 ? side + i * gap : width / 2);
  const yOf = (place: number) => TOP + height * (1 - place);

  function shape(run: Run) {
    const ys = dimensions.map((dimension) => yOf(dimension.placeOf(run)));
    const d = ys
      .map((y, i) =>
        i ? `C${xOf(i) - gap * 0.6} ${ys[i - 1]} ${xOf(i) - gap * 0.4} ${y} ${xOf(i)} ${y}` : `M${xOf(0) - 4} ${y}h4`,
      )
      .join("");
    return (
      <>
        <path className={styles.reach} d={d} />
        <path className={styles.line} d={`${d}h4`} />
      </>
    );
  }

  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard scrolls only what has the focus
    <div ref={ref} className={styles.frame} tabIndex={0}>
      <svg
        width={width}
        height={TOP + height + BOTTOM}
        role="img"
        aria-label={describe("Parallel coordinates", marks.runs, dimensions)}
      >
        {dimensions.map(({ id }, i) => (
          <path key={id} className={styles.axis} d={`M${xOf(i)} ${TOP}v${height}`} />
        ))}
        <Runs {...marks} shape={shape} />
        {dimensions.map(({ id, title, axis }, i) => {
          const isLast = i === dimensions.length - 1;
          const isOuter = !i || isLast;
          return (
            <g key={id}>
              <Label
                isTitle
                text={title}
                room={Math.min(gap, isOuter ? 2 * side : gap) - 8}
                x={xOf(i)}
                y={16}
                anchor="middle"
              />
              {axis.ticks.map(({ at, label }) => (
                <Label
                  key={at}
                  text={label}
                  room={(isOuter ? side - 16 : gap * 0.8) - 8}
                  x={xOf(i) + (isLast ? 8 : -8)}
                  y={yOf(at)}
                  anchor={isLast ? "start" : "end"}
                />
              ))}
            </g>
          );
        })}
      </svg>
    </div>
  );
}
