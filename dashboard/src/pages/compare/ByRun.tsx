import type { ReactNode } from "react";
import { useSetting } from "@/charts/metrics/setting";
import { TableFrame } from "@/ui/Table";
import styles from "./compare.module.css";
import { RunName } from "./RunList";
import type { Run } from "./runs";

interface Props<T> {
  label: string;
  heading: string;
  runs: readonly Run[];
  rows: readonly T[];
  nameOf(row: T): string;
  cell(row: T, run: Run): ReactNode;
}

/** A table with a column for each run. The names of its rows stay in view. */
export function ByRun<T>({ label, heading, runs, rows, nameOf, cell }: Props<T>) {
  const { highlight } = useSetting();
  return (
    <div className={styles.byRun}>
      <TableFrame label={label}>
        <thead>
          <tr>
            <th scope="col">{heading}</th>
            {runs.map((run) => (
              <th key={run.index} scope="col" data-highlight={run.index === highlight}>
                <RunName run={run} />
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {rows.map((row) => (
            <tr key={nameOf(row)}>
              <th scope="row">{nameOf(row)}</th>
              {runs.map((run) => (
                <td key={run.index} data-kind="text" data-highlight={run.index === highlight}>
                  {cell(row, run)}
                </td>
              ))}
            </tr>
          ))}
        </tbody>
      </TableFrame>
    </div>
  );
}
