import { useCallback, useMemo, useState } from "react";
import { Link } from "react-router";
import { messageOf } from "@/api/errors";
import { ExportCurves } from "@/charts/metrics/ExportCurves";
import { MetricGrid } from "@/charts/metrics/MetricGrid";
import { matching } from "@/charts/metrics/model/groups";
import { listOf } from "@/charts/metrics/model/view";
import { SettingContext, useView } from "@/charts/metrics/setting";
import { HOW_TO_ZOOM, MetricSearch, Toolbar } from "@/charts/metrics/Toolbar";
import { SharedCursor } from "@/charts/SharedCursor";
import { to } from "@/model/addresses";
import { chooseMetric } from "@/model/metrics";
import { Empty, Panel } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { Page } from "@/ui/Page";
import { saveCsv } from "@/ui/saveFile";
import { Choice } from "@/ui/Tabs";
import { useAddress } from "@/ui/useAddress";
import styles from "./compare.module.css";
import { type Comparison, MAX_RUNS, useComparison, useRunSource } from "./comparison";
import { Parameters } from "./Parameters";
import { Plots } from "./plots/Plots";
import { RunList } from "./RunList";
import { runsOf, tableOf } from "./runs";
import { NO_METRIC, Summary } from "./Summary";
import { Values } from "./Values";

const TITLE = "Compare runs";
const PARTS = [
  ["summary", "Summary"],
  ["curves", "Curves"],
  ["values", "Values"],
  ["plots", "Plots"],
] as const;

export default function ComparePage() {
  const [query] = useAddress();
  const ids = [...new Set((query.get("runs") ?? "").split(",").filter(Boolean))];
  if (ids.length && ids.length <= MAX_RUNS) return <Fetched ids={ids} />;
  return (
    <Page title={TITLE}>
      <Panel>
        <Empty>
          {ids.length > 0 && `The address names ${ids.length} runs. `}
          Select 2 to {MAX_RUNS} runs in the <Link to={to.runs()}>list of runs</Link>.
        </Empty>
      </Panel>
    </Page>
  );
}

function Fetched({ ids }: { ids: string[] }) {
  const query = useComparison(ids);
  const { data, error } = query;
  // A shared URL may name a run that has since been removed.
  const others = ids.filter((id) => !(error && messageOf(error).includes(`no run '${id}'`)));
  const actions = data && !error && (
    <button type="button" onClick={() => saveCsv("runs.csv", tableOf(runsOf(data.runs), data.metric_names))}>
      Export runs
    </button>
  );
  return (
    <Page title={TITLE} actions={actions}>
      <Loaded query={query}>{(comparison) => <Compared comparison={comparison} />}</Loaded>
      {others.length > 0 && others.length < ids.length && <Link to={to.compare(others)}>Compare the other runs</Link>}
    </Page>
  );
}

function Compared({ comparison }: { comparison: Comparison }) {
  const { query, change, view } = useView();
  const names = comparison.metric_names;
  const runs = useMemo(() => runsOf(comparison.runs), [comparison.runs]);
  const part = PARTS.find(([name]) => name === query.get("view"))?.[0] ?? "summary";
  const metric = chooseMetric(names, query.get("metric"));
  const source = useRunSource(comparison);

  const hide = query.get("hide");
  const hidden = useMemo(
    () => new Set(runs.flatMap((run) => (listOf(hide).includes(run.job_id) ? run.index : []))),
    [runs, hide],
  );
  const shown = runs.filter((run) => !hidden.has(run.index));
  const [pointed, setPointed] = useState<number | null>(null);
  const pinned = runs.find((run) => run.job_id === query.get("highlight"))?.index ?? null;
  const highlight = pointed ?? pinned;

  const enlarge = useCallback(
    (name: string) => {
      change({ metric: name, view: null });
      scrollTo(0, 0);
    },
    [change],
  );
  const exportOf = (metrics: string[]) => <ExportCurves file="curves" origins={shown} names={metrics} />;

  return (
    <SettingContext value={{ source, view, change, highlight, hidden }}>
      <div className={styles.page}>
        <RunList runs={runs} hidden={hidden} pinned={pinned} onPoint={setPointed} />
        <div className="stack">
          <div>
            <Choice
              label="View"
              options={PARTS}
              value={part}
              onChange={(name) => change({ view: name === "summary" ? null : name })}
            />
          </div>
          {part === "summary" && (
            <>
              {metric && <Toolbar>{exportOf([metric])}</Toolbar>}
              <Summary comparison={comparison} runs={shown} metric={metric} />
              <Parameters comparison={comparison} runs={shown} />
            </>
          )}
          {part === "curves" && metric && (
            <SharedCursor>
              <Toolbar first={<MetricSearch among={names.length} />}>{exportOf(matching(names, view.search))}</Toolbar>
              <p className="soft small">{HOW_TO_ZOOM}</p>
              <MetricGrid names={names} onChoose={enlarge} />
            </SharedCursor>
          )}
          {part === "values" && metric && <Values comparison={comparison} runs={shown} />}
          {(part === "curves" || part === "values") && !metric && (
            <Panel>
              <Empty>{NO_METRIC}</Empty>
            </Panel>
          )}
          {part === "plots" && <Plots comparison={comparison} runs={shown} metric={metric} onPoint={setPointed} />}
        </div>
      </div>
    </SettingContext>
  );
}
