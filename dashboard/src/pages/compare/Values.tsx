import type { Schema } from "@/api/client";
import { matching } from "@/charts/metrics/model/groups";
import { useSetting } from "@/charts/metrics/setting";
import { MetricSearch } from "@/charts/metrics/Toolbar";
import { count, figure } from "@/model/format";
import { Card, Empty } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { Pill } from "@/ui/Status";
import { saveCsv } from "@/ui/saveFile";
import { ByRun } from "./ByRun";
import { type Comparison, MAX_METRICS, useBests } from "./comparison";
import { bestAmong, finalOf, type Run } from "./runs";

const TITLE = "Last and best values";

type Metric = Schema["ComparedMetric"];

const rowsOf = (metrics: readonly Metric[], runs: readonly Run[]) => [
  ["job", "name", "metric", "last", "best", "best_step", "best_is"],
  ...metrics.flatMap(({ name, best_is, runs: values }) =>
    runs.flatMap((run) => {
      const own = values[run.index];
      return own ? [[run.job_id, run.name, name, finalOf(own), own.best, own.best_step, best_is]] : [];
    }),
  ),
];

export function Values({ comparison, runs }: { comparison: Comparison; runs: readonly Run[] }) {
  const { search } = useSetting().view;
  const found = matching(comparison.metric_names, search);
  const bests = useBests(comparison, found.slice(0, MAX_METRICS));
  const controls = (
    <>
      <MetricSearch among={comparison.metric_names.length} />
      <button
        type="button"
        disabled={!bests.data?.length}
        onClick={() => saveCsv("values.csv", rowsOf(bests.data ?? [], runs))}
      >
        Export
      </button>
    </>
  );
  return (
    <Card title={TITLE} controls={controls}>
      <Loaded query={bests}>
        {(metrics) =>
          metrics.length ? (
            <ByRun
              label={TITLE}
              heading="Metric"
              runs={runs}
              rows={metrics.map((metric) => ({ metric, best: bestAmong(metric, runs) }))}
              nameOf={({ metric }) => metric.name}
              cell={({ metric, best }, run) => (
                <Cell metric={metric} run={run} isBest={best.length === 1 && runs.length > 1 && best[0] === run} />
              )}
            />
          ) : (
            <Empty>No metric matches “{search}”. Try fewer words.</Empty>
          )
        }
      </Loaded>
      {found.length > MAX_METRICS && (
        <p className="pad soft small">
          These are the first {MAX_METRICS} of {count(found.length)} metrics. Search for the others.
        </p>
      )}
    </Card>
  );
}

function Cell({ metric, run, isBest }: { metric: Metric; run: Run; isBest: boolean }) {
  const own = metric.runs[run.index];
  if (!own) return "–";
  return (
    <>
      {figure(finalOf(own))}
      <div className="soft small nowrap">
        {metric.best_is === "min" ? "lowest" : "highest"} {figure(own.best)} {isBest && <Pill tone="ok">best</Pill>}
      </div>
    </>
  );
}
