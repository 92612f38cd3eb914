import { useState } from "react";
import { count, duration, figure } from "@/model/format";
import { metricsOf } from "@/model/metrics";
import { Card } from "@/ui/Card";
import { Table } from "@/ui/Table";
import type { Job, TabProps } from "../job";
import styles from "./details.module.css";

type Result = NonNullable<Job["result"]>;
type Line = readonly [name: string, value: string];

const FIRST_METRICS = 12;

export function ResultCard({ job }: TabProps) {
  const [showsAll, setShowsAll] = useState(false);
  if (!job.result) return null;
  const metrics = [...metricsOf(job.result)].map(([name, value]): Line => [name, figure(value)]);
  const shown = showsAll ? metrics : metrics.slice(0, FIRST_METRICS);
  const rows: Line[] = [
    ["Duration", duration(job.result.duration_s)],
    ...shown,
    ...(job.spec.script ? [] : stateOf(job.result)),
  ];
  return (
    <Card title="Result">
      <Table
        label="Result"
        rows={rows}
        keyOf={(_, index) => index}
        columns={[
          { heading: "Name", kind: "text", cell: ([name]) => name },
          { heading: "Value", kind: "text", cell: ([, value]) => <span className="mono">{value}</span> },
        ]}
      />
      {shown.length < metrics.length && (
        <div className={styles.foot}>
          <button type="button" onClick={() => setShowsAll(true)}>
            Show all {count(metrics.length)} metrics
          </button>
        </div>
      )}
    </Card>
  );
}

function stateOf(result: Result): Line[] {
  const lines: (Line | false)[] = [
    result.not_finite_step != null && ["Loss not finite", `from step ${count(result.not_finite_step)}`],
    ["Final checkpoint", result.checkpoint_step == null ? "none" : `step ${count(result.checkpoint_step)}`],
    ["State digest", result.state_digest],
    result.sample_digest !== "" && ["Sample digest", result.sample_digest],
    result.deterministic_kernels != null && ["Deterministic kernels", result.deterministic_kernels ? "yes" : "no"],
    ...(result.platforms ?? []).map(
      (one): Line => [
        `Steps ${count(one.first_step)} to ${count(one.last_step)}`,
        [one.gpu, `${one.processor} (${one.instructions})`, `torch ${one.torch}`, `threads: ${one.threads}`]
          .filter(Boolean)
          .join(", "),
      ],
    ),
  ];
  return lines.filter((line) => line !== false);
}
