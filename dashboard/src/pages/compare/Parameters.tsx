import { plural } from "@/model/format";
import { Card, Empty, Panel } from "@/ui/Card";
import { Table } from "@/ui/Table";
import { ByRun } from "./ByRun";
import type { Comparison } from "./comparison";
import type { Run, Value } from "./runs";

const DIFFERING = "Parameters that differ";

/** Render a parameter's value unrounded: two values that differ must look different. */
const exactly = (value: Value | undefined) => <span className="mono">{String(value ?? "–")}</span>;

export function Parameters({ comparison, runs }: { comparison: Comparison; runs: readonly Run[] }) {
  const [differing, common] = [Object.entries(comparison.differing_params), Object.entries(comparison.common_params)];
  return (
    <>
      <Card title={DIFFERING}>
        {differing.length ? (
          <ByRun
            label={DIFFERING}
            heading="Parameter"
            runs={runs}
            rows={differing}
            nameOf={([name]) => name}
            cell={([, values], run) => exactly(values[run.index])}
          />
        ) : (
          <Empty>These runs have the same parameters.</Empty>
        )}
      </Card>
      {common.length > 0 && (
        <Panel>
          <details>
            <summary>{plural(common.length, "parameter")} in common</summary>
            <Table
              label="Parameters in common"
              rows={common}
              keyOf={([name]) => name}
              columns={[
                { heading: "Parameter", kind: "text", cell: ([name]) => name },
                { heading: "Value", kind: "text", cell: ([, value]) => exactly(value) },
              ]}
            />
          </details>
        </Panel>
      )}
    </>
  );
}
