import { Link } from "react-router";
import { MetricChart } from "@/charts/metrics/MetricChart";
import { viewOf } from "@/charts/metrics/model/view";
import { SettingContext } from "@/charts/metrics/setting";
import { to } from "@/model/addresses";
import { plural } from "@/model/format";
import { chooseMetric } from "@/model/metrics";
import { Card, Empty } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import type { TabProps } from "../job";
import styles from "./charts.module.css";
import { useCatalogue, useJobSource, useMoments, whyNoCurve } from "./jobCurves";
import { keyTo } from "./moments";
import { NO_RANKS } from "./Ranks";

const PLAIN = viewOf(new URLSearchParams());

/** A card with the chart of the job's main metric, for the story tab. */
export function LeadChart({ job }: TabProps) {
  const [catalogue, source, moments] = [useCatalogue(job), useJobSource(job, NO_RANKS), useMoments(job)];
  const names = catalogue.data?.names ?? [];
  const metric = chooseMetric(names);
  const link = (
    <Link to={to.charts(job.job_id)}>{names.length > 1 ? `All ${plural(names.length, "metric")}` : "Charts"}</Link>
  );
  return (
    <Card title={metric ?? "Metrics"} controls={metric && link}>
      <Loaded query={catalogue}>
        {() =>
          metric ? (
            <SettingContext value={{ source, view: PLAIN, moments }}>
              <div className={styles.large}>
                <MetricChart metric={metric} size="large" note={keyTo(moments)} />
              </div>
            </SettingContext>
          ) : (
            <Empty>{whyNoCurve(job)}</Empty>
          )
        }
      </Loaded>
    </Card>
  );
}
