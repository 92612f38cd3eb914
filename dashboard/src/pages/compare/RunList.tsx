import { listText } from "@/charts/metrics/model/view";
import { Swatch } from "@/charts/Swatch";
import { plural } from "@/model/format";
import { useAddress } from "@/ui/useAddress";
import styles from "./compare.module.css";
import type { Run } from "./runs";

interface Props {
  runs: readonly Run[];
  hidden: ReadonlySet<number>;
  pinned: number | null;
  /** Called with the index of the run under the pointer, or with null when the pointer leaves. */
  onPoint(index: number | null): void;
}

/** The legend of all charts and plots. It hides and highlights runs. */
export function RunList({ runs, hidden, pinned, onPoint }: Props) {
  const [, change] = useAddress();
  const hide = (chosen: readonly Run[]) =>
    change({ hide: listText(chosen.map((run) => run.job_id)) }, { replace: true });
  return (
    <section className={styles.runs} aria-label="Legend">
      <div className="row">
        <h2 className="grow">{plural(runs.length, "run")}</h2>
        <button type="button" onClick={() => hide(hidden.size ? [] : runs)}>
          {hidden.size ? "Show all" : "Hide all"}
        </button>
      </div>
      <ul onPointerLeave={() => onPoint(null)}>
        {runs.map((run) => (
          <li key={run.index} onPointerEnter={(event) => event.pointerType !== "touch" && onPoint(run.index)}>
            <input
              type="checkbox"
              aria-label={`Show ${run.label}`}
              checked={!hidden.has(run.index)}
              onChange={() => hide(runs.filter((one) => hidden.has(one.index) !== (one === run)))}
            />
            <button
              type="button"
              aria-label={`Highlight ${run.label}`}
              aria-pressed={run.index === pinned}
              title={run.label}
              onClick={() => change({ highlight: run.index === pinned ? null : run.job_id }, { replace: true })}
            >
              <Swatch colour={run.index} />
              <span>{run.label}</span>
            </button>
          </li>
        ))}
      </ul>
    </section>
  );
}

/** A run's colour swatch and label, for a table cell. */
export function RunName({ run }: { run: Run }) {
  return (
    <span className={styles.runName}>
      <Swatch colour={run.index} />
      {run.label}
    </span>
  );
}
