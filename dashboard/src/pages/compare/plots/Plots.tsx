import { listOf, listText } from "@/charts/metrics/model/view";
import { useSetting } from "@/charts/metrics/setting";
import { metricsOf } from "@/model/metrics";
import { Card, Empty, Panel } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { Choice } from "@/ui/Tabs";
import { useAddress } from "@/ui/useAddress";
import { type Comparison, useBests } from "../comparison";
import type { Run } from "../runs";
import { type Dimension, dimensionOf, isMetric, nameOf, readingOf } from "./dimension";
import { Parallel } from "./Parallel";
import styles from "./plots.module.css";
import { Scatter } from "./Scatter";
import { mostTelling } from "./telling";

const [FIRST_PARAMETERS, MAX_AXES] = [6, 16];
const VALUES = [
  ["last", "Last value"],
  ["best", "Best value"],
] as const;

interface Props {
  comparison: Comparison;
  runs: readonly Run[];
  metric: string | undefined;
  onPoint(index: number | null): void;
}

/** A parallel-coordinates plot and a scatter plot that show how results depend on parameters. */
export function Plots({ comparison, runs, metric, onPoint }: Props) {
  const [query, change] = useAddress();
  const { highlight = null } = useSetting();
  const differing = new Map(Object.entries(comparison.differing_params));
  const asId = (name: string) => `params.${name}`;
  const params = mostTelling(differing).map(asId);
  const ids = [...[...differing.keys()].map(asId), ...comparison.metric_names.map((name) => `metrics.${name}`)];
  const known = (id: string | null) => ids.find((one) => one === id);

  const lead = metric ? [`metrics.${metric}`] : [];
  const usual = params.length ? [...params.slice(0, FIRST_PARAMETERS), ...lead] : ids.slice(0, FIRST_PARAMETERS);
  const chosen = [...new Set(listOf(query.get("axes")))].filter(known).slice(0, MAX_AXES);
  const axes = chosen.length ? chosen : usual;
  const y = known(query.get("vertical")) ?? lead[0] ?? ids.at(-1);
  const x = known(query.get("horizontal")) ?? [...params, ...ids].find((id) => id !== y) ?? y;
  const value = query.get("value") === "best" ? "best" : "last";
  const metrics = [...new Set([...axes, x ?? "", y ?? ""])].filter(isMetric).map(nameOf);
  const bests = useBests(comparison, value === "best" ? metrics : []);

  if (!x || !y || !runs.length) {
    return (
      <Panel>
        <Empty>{runs.length ? "These runs have the same parameters, and no metrics." : "All runs are hidden."}</Empty>
      </Panel>
    );
  }

  function dimension(id: string): Dimension {
    const name = nameOf(id);
    if (!isMetric(id)) return dimensionOf(id, name, runs, (run) => differing.get(name)?.[run.index] ?? null);
    const best = bests.data?.find((one) => one.name === name);
    if (!best) return dimensionOf(id, name, runs, (run) => metricsOf(run).get(name) ?? null);
    const title = `${best.best_is === "min" ? "lowest" : "highest"} ${name}`;
    return dimensionOf(id, title, runs, (run) => best.runs[run.index]?.best ?? null);
  }

  const [parallel, scatter] = [axes.map(dimension), [dimension(x), dimension(y)] as const];
  const highlighted = runs.find((run) => run.index === highlight);
  const marks = { runs, highlight: highlighted?.index ?? null, onPoint };
  const reading = (dimensions: readonly Dimension[]) => (
    <p className={styles.reading}>
      {highlighted
        ? readingOf(highlighted, dimensions)
        : "Point at a run, or highlight it in the legend, to read its values."}
    </p>
  );
  const setAxes = (next: string[]) => change({ axes: listText(next) });

  return (
    <>
      <div>
        <Choice
          label="Value of metrics"
          options={VALUES}
          value={value}
          onChange={(next) => change({ value: next === "best" ? next : null })}
        />
      </div>
      <Card
        title="Parallel coordinates"
        controls={
          axes.length < Math.min(MAX_AXES, ids.length) && (
            <DimensionChoice
              label="Add an axis"
              ids={ids.filter((id) => !axes.includes(id))}
              onChange={(id) => setAxes(isMetric(id) ? [...axes, id] : [id, ...axes])}
            />
          )
        }
      >
        <div className={styles.axes}>
          {axes.map((id) => (
            <button
              key={id}
              type="button"
              aria-label={`Remove axis ${nameOf(id)}`}
              disabled={axes.length === 1}
              onClick={() => setAxes(axes.filter((one) => one !== id))}
            >
              <span>{nameOf(id)}</span> ×
            </button>
          ))}
        </div>
        <Loaded query={bests}>{() => <Parallel dimensions={parallel} {...marks} />}</Loaded>
        {reading(parallel)}
      </Card>
      <Card
        title="Scatter plot"
        controls={
          <>
            <DimensionChoice label="Vertical axis" ids={ids} value={y} onChange={(id) => change({ vertical: id })} />
            <span className="soft">over</span>
            <DimensionChoice
              label="Horizontal axis"
              ids={ids}
              value={x}
              onChange={(id) => change({ horizontal: id })}
            />
          </>
        }
      >
        <Loaded query={bests}>{() => <Scatter x={scatter[0]} y={scatter[1]} {...marks} />}</Loaded>
        {reading(scatter)}
      </Card>
    </>
  );
}

interface ChoiceProps {
  label: string;
  ids: readonly string[];
  /** The id of the selected dimension. If omitted, `label` is shown as a placeholder. */
  value?: string;
  onChange(id: string): void;
}

function DimensionChoice({ label, ids, value = "", onChange }: ChoiceProps) {
  const groups = { Parameters: ids.filter((id) => !isMetric(id)), Metrics: ids.filter(isMetric) };
  return (
    <select
      className={styles.choice}
      aria-label={label}
      value={value}
      onChange={(event) => onChange(event.target.value)}
    >
      {!value && <option value="">{label}</option>}
      {Object.entries(groups).map(
        ([heading, members]) =>
          members.length > 0 && (
            <optgroup key={heading} label={heading}>
              {members.map((id) => (
                <option key={id} value={id}>
                  {nameOf(id)}
                </option>
              ))}
            </optgroup>
          ),
      )}
    </select>
  );
}
