import { useCallback, useMemo, useRef } from "react";
import type { Schema } from "@/api/client";
import { ExportCurves } from "@/charts/metrics/ExportCurves";
import { MetricChart } from "@/charts/metrics/MetricChart";
import { MetricGrid } from "@/charts/metrics/MetricGrid";
import { matching } from "@/charts/metrics/model/groups";
import { numberIn } from "@/charts/metrics/model/view";
import { SettingContext, useView } from "@/charts/metrics/setting";
import { HOW_TO_ZOOM, MetricSearch, Toolbar } from "@/charts/metrics/Toolbar";
import { SharedCursor } from "@/charts/SharedCursor";
import { capital, count } from "@/model/format";
import { IS_REPORT } from "@/model/setting";
import { Card, Empty, Panel } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { Notice } from "@/ui/Notice";
import type { TabProps } from "../job";
import styles from "./charts.module.css";
import { useCatalogue, useJobSource, useMoments, whyNoCurve } from "./jobCurves";
import { keyTo } from "./moments";
import { RankChoice, RankLegend, ranksFrom, separateRanks, whoReports } from "./Ranks";

/** The number of steps shown on each side when zooming to a step that a link points to. */
const STEPS_AROUND = 50;

export default function ChartsTab({ job }: TabProps) {
  return (
    <Loaded query={useCatalogue(job)}>
      {(catalogue) =>
        catalogue.names.length ? (
          <Charts job={job} catalogue={catalogue} />
        ) : (
          <Panel>
            <Empty>
              {whyNoCurve(job)}
              {job.spec.script && (
                <>
                  {" "}
                  A script reports metrics with <code>distroml.log(loss=0.5)</code>, in TensorBoard files, or in lines
                  such as <code>step=1 loss=0.5</code>.
                </>
              )}
            </Empty>
          </Panel>
        )
      }
    </Loaded>
  );
}

function Charts({ job, catalogue }: TabProps & { catalogue: Schema["MetricsView"] }) {
  const { query, change, view } = useView();
  const { names } = catalogue;
  const [metric, step] = [query.get("metric"), numberIn(query, "step")];
  const [firstRank, highlighted] = [numberIn(query, "ranks"), numberIn(query, "highlight")];
  const allRanks = separateRanks(job, catalogue.ranks);
  const ranks = useMemo(() => (firstRank === null ? [] : ranksFrom(allRanks, firstRank)), [allRanks, firstRank]);
  const source = useJobSource(job, ranks);
  const moments = useMoments(job);
  if (step !== null) moments.push({ kind: "chosen", step, text: `Step ${count(step)} is marked` });
  const highlight = highlighted === null ? null : ranks.indexOf(highlighted);
  const key = keyTo(moments);

  const enlarged = useRef<HTMLDivElement>(null);
  const enlarge = useCallback(
    (name: string) => {
      change({ metric: name });
      enlarged.current?.focus({ preventScroll: true });
      scrollTo(0, 0);
    },
    [change],
  );

  return (
    <SettingContext value={{ source, view, change, moments, highlight }}>
      <SharedCursor>
        <div className="stack">
          <Toolbar first={<MetricSearch among={names.length} />}>
            {allRanks.length > 0 && (
              <RankChoice
                ranks={allRanks}
                first={ranks[0]}
                onChange={(first) => change({ ranks: first, highlight: null })}
              />
            )}
            {!IS_REPORT && (
              <ExportCurves
                file={`${job.name}-metrics`}
                names={matching(names, view.search)}
                origins={ranks.length ? ranks.map((rank) => ({ ...job, rank })) : [job]}
              />
            )}
          </Toolbar>
          <div ref={enlarged} tabIndex={-1} className={`stack tight ${styles.top}`}>
            <p className="soft small">
              {HOW_TO_ZOOM} {key && `${capital(key)}.`} {whoReports(job, allRanks, ranks)}
            </p>
            {ranks.length > 0 && (
              <RankLegend
                ranks={ranks}
                highlighted={highlighted}
                onHighlight={(rank) => change({ highlight: rank }, { replace: true })}
              />
            )}
            {!catalogue.names_complete && (
              <Notice>
                This job has more than {count(names.length)} metrics.{" "}
                {IS_REPORT ? "The others are not in this report." : "Those that it reported later are left out."}
              </Notice>
            )}
            {step !== null && (
              <div className="row">
                <span>The band marks step {count(step)}.</span>
                <button
                  type="button"
                  onClick={() => change({ x: null, from: Math.max(0, step - STEPS_AROUND), to: step + STEPS_AROUND })}
                >
                  Zoom to it
                </button>
                <button type="button" onClick={() => change({ step: null })}>
                  Remove mark
                </button>
              </div>
            )}
            {metric && !names.includes(metric) && <Notice>This job has not reported a metric “{metric}”.</Notice>}
            {metric && names.includes(metric) && (
              <Card
                title={metric}
                controls={
                  <button type="button" onClick={() => change({ metric: null })}>
                    Close
                  </button>
                }
              >
                <div className={styles.large}>
                  <MetricChart metric={metric} size="large" />
                </div>
              </Card>
            )}
          </div>
          <MetricGrid names={names} onChoose={enlarge} />
        </div>
      </SharedCursor>
    </SettingContext>
  );
}
