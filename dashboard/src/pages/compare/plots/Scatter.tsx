import { useWidth } from "@/charts/useWidth";
import type { Dimension } from "./dimension";
import { describe, heightFor, Label, PIXELS_PER_CHARACTER, type RunMarks, Runs } from "./marks";
import styles from "./plots.module.css";

const [TOP, RIGHT, MOST_LABEL] = [40, 32, 110];

const roomFor = ({ axis }: Dimension) =>
  Math.min(MOST_LABEL, Math.max(4, ...axis.ticks.map(({ label }) => label.length)) * PIXELS_PER_CHARACTER);

export function Scatter({ x, y, ...marks }: RunMarks & { x: Dimension; y: Dimension }) {
  const [ref, width] = useWidth();
  const height = heightFor([y]);
  const left = roomFor(y) + 28;
  const length = Math.max(0, width - left - RIGHT);
  const gap = length / Math.max(1, x.axis.ticks.length);
  const turned = gap < roomFor(x);
  const bottom = TOP + height;
  const below = turned ? roomFor(x) * 0.7 + 44 : 48;
  const xOf = (place: number) => left + length * place;
  const yOf = (place: number) => bottom - height * place;
  return (
    <div ref={ref} className={styles.frame}>
      <svg
        width={width}
        height={bottom + below}
        role="img"
        aria-label={describe(`${y.title} over ${x.title}`, marks.runs, [x, y])}
      >
        <Label isTitle text={y.title} room={width - 32} x={16} y={18} anchor="start" />
        {y.axis.ticks.map(({ at, label }) => (
          <g key={at}>
            <path className={styles.grid} d={`M${left} ${yOf(at)}h${length}`} />
            <Label text={label} room={MOST_LABEL} x={left - 12} y={yOf(at)} anchor="end" />
          </g>
        ))}
        {x.axis.ticks.map(({ at, label }) => (
          <g key={at}>
            <path className={styles.grid} d={`M${xOf(at)} ${TOP}v${height}`} />
            <Label
              text={label}
              room={turned ? MOST_LABEL : gap}
              x={xOf(at)}
              y={bottom + 16}
              anchor={turned ? "end" : "middle"}
              turned={turned}
            />
          </g>
        ))}
        <Label isTitle text={x.title} room={length} x={xOf(0.5)} y={bottom + below - 10} anchor="middle" />
        <Runs
          {...marks}
          shape={(run) => <circle className={styles.dot} cx={xOf(x.placeOf(run))} cy={yOf(y.placeOf(run))} r={6} />}
        />
      </svg>
    </div>
  );
}
