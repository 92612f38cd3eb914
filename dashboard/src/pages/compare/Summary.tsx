import { Link } from "react-router";
import { MetricChart } from "@/charts/metrics/MetricChart";
import { to } from "@/model/addresses";
import { count, duration, figure } from "@/model/format";
import { standing } from "@/model/statuses";
import { Card, Empty, Panel } from "@/ui/Card";
import { Problem } from "@/ui/Notice";
import { Pill, Status, Tags } from "@/ui/Status";
import { Table } from "@/ui/Table";
import { Choice } from "@/ui/Tabs";
import { useAddress } from "@/ui/useAddress";
import styles from "./compare.module.css";
import { type Comparison, useBests } from "./comparison";
import { RunName } from "./RunList";
import { bestAmong, bestFirst, finalOf, type Run } from "./runs";

export const NO_METRIC = "None of these runs has reported a metric.";

const ORDERS = [
  ["chosen", "As chosen"],
  ["best", "Best first"],
] as const;

interface Props {
  comparison: Comparison;
  runs: readonly Run[];
  metric: string | undefined;
}

/** One metric's curves, and how each run did in it. */
export function Summary({ comparison, runs, metric }: Props) {
  const [query, change] = useAddress();
  const order = query.get("order") === "best" ? "best" : "chosen";
  const bests = useBests(comparison, metric ? [metric] : []);
  const [compared] = bests.data ?? [];
  const best = compared ? bestAmong(compared, runs) : [];
  const choice = (
    <select aria-label="Metric" value={metric} onChange={(event) => change({ metric: event.target.value })}>
      {comparison.metric_names.map((name) => (
        <option key={name} value={name}>
          {name}
        </option>
      ))}
    </select>
  );
  return (
    <>
      {metric ? (
        <Card title="Curves" controls={choice}>
          <div className={styles.chart}>
            <MetricChart metric={metric} size="large" />
          </div>
        </Card>
      ) : (
        <Panel>
          <Empty>{NO_METRIC}</Empty>
        </Panel>
      )}
      <Card
        title="Runs"
        controls={
          metric && (
            <Choice
              label="Order"
              options={ORDERS}
              value={order}
              onChange={(next) => change({ order: next === "best" ? next : null })}
            />
          )
        }
      >
        {!bests.data && <Problem error={bests.error} />}
        <div aria-busy={bests.isLoading}>
          <Table
            label="Runs"
            rows={compared && order === "best" ? bestFirst(compared, runs) : runs}
            keyOf={(run) => run.index}
            columns={[
              {
                heading: "Run",
                kind: "text",
                cell: (run) => (
                  <>
                    <Link to={to.job(run.job_id)}>
                      <RunName run={run} />
                    </Link>
                    <Tags tags={run.tags} />
                  </>
                ),
              },
              !!compared && {
                heading: `Last ${metric}`,
                kind: "number",
                cell: (run) => figure(finalOf(compared.runs[run.index])),
              },
              !!compared && {
                heading: compared.best_is === "min" ? "Lowest" : "Highest",
                kind: "number",
                cell: (run) => (
                  <>
                    {best.includes(run) && best.length < runs.length && <Pill tone="ok">best</Pill>}{" "}
                    {figure(compared.runs[run.index]?.best)}
                  </>
                ),
              },
              !!compared && {
                heading: "At step",
                kind: "number",
                cell: (run) => count(compared.runs[run.index]?.best_step),
              },
              { heading: "Steps", kind: "number", cell: (run) => count(run.step) },
              { heading: "Duration", kind: "number", cell: (run) => duration(run.duration_s) },
              { heading: "Project", cell: (run) => run.project },
              { heading: "Status", cell: (run) => <Status status={standing(run)} /> },
            ]}
          />
        </div>
      </Card>
    </>
  );
}
