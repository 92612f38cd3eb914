import type { ReactNode } from "react";
import { api } from "@/api/client";
import type { paths } from "@/api/schema";
import { useChanges } from "@/api/useChanges";
import { count } from "@/model/format";
import { Empty } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { TableFrame } from "@/ui/Table";
import { columnOf, NAME } from "./columns";
import { Headings, RunRows } from "./Rows";
import styles from "./table.module.css";
import { LABELS, rowColumns } from "./view";

const COLUMNS = ["status", "step", "loss", LABELS, "project", "workers", "restarts", "created_at"];

interface Props {
  label: string;
  /** The query parameters for GET /api/experiments, such as `{ active: true, limit: 8 }`. */
  query: NonNullable<paths["/api/experiments"]["get"]["parameters"]["query"]>;
  /** The columns to show after the name column. */
  columns?: readonly string[];
  /** The message shown when no run matches. */
  empty: ReactNode;
}

/** A short, live table of runs for embedding in other pages. */
export function RunList({ label, query, columns = COLUMNS, empty }: Props) {
  const params = { query: { limit: 8, columns: rowColumns(columns), ...query } };
  const shown = [NAME, ...columns.map(columnOf)];
  useChanges("/api/experiments");
  return (
    <Loaded query={api.useQuery("get", "/api/experiments", { params })}>
      {({ runs, total }) =>
        runs.length === 0 ? (
          <Empty>{empty}</Empty>
        ) : (
          <div className={styles.table}>
            <TableFrame label={label}>
              <Headings columns={shown} />
              <tbody>
                <RunRows runs={runs} columns={shown} />
              </tbody>
            </TableFrame>
            {total > runs.length && <p className={styles.foot}>{`${runs.length} of ${count(total)}`}</p>}
          </div>
        )
      }
    </Loaded>
  );
}
