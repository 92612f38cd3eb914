import { useEffect, useRef, useState } from "react";
import { dataOf, http } from "@/api/client";
import { count, plural } from "@/model/format";
import { Dialog } from "@/ui/Dialog";
import { Form } from "@/ui/Form";
import { Notice } from "@/ui/Notice";
import { saveCsv } from "@/ui/saveFile";
import { MAX_NAMES, MAX_ROWS, namesIn, namesShown, rowsOf } from "./exporting";
import type { Run } from "./fields";
import styles from "./runs.module.css";
import { useView } from "./useView";
import { apiColumns } from "./view";

const RUNS_PER_REQUEST = 1000;

export function ExportButton({ total }: { total: number | undefined }) {
  const [isOpen, setOpen] = useState(false);
  return (
    <>
      <button type="button" disabled={!total} onClick={() => setOpen(true)}>
        Export
      </button>
      {isOpen && <ExportDialog total={total ?? 0} onClose={() => setOpen(false)} />}
    </>
  );
}

function ExportDialog({ total, onClose }: { total: number; onClose(): void }) {
  const { view, choice } = useView();
  const [fetched, setFetched] = useState<number | null>(null);
  const [leftOut, setLeftOut] = useState(0);
  const fetching = useRef<AbortController>(undefined);
  useEffect(() => () => fetching.current?.abort(), []);

  async function allRuns(columns: string | undefined): Promise<Run[]> {
    fetching.current = new AbortController();
    const { signal } = fetching.current;
    const runs = new Map<string, Run>(); // by id: a run whose sort value changes meanwhile may be on two pages
    let cursor: string | undefined;
    do {
      setFetched(runs.size);
      const query = { ...choice, columns, cursor, limit: RUNS_PER_REQUEST };
      const page = await dataOf(http.GET("/api/experiments", { params: { query }, signal }));
      for (const run of page.runs) runs.set(run.job_id, run);
      cursor = page.next_cursor ?? undefined;
    } while (cursor && runs.size < MAX_ROWS);
    return [...runs.values()].slice(0, MAX_ROWS);
  }

  async function save(values: FormData) {
    const wantsAll = values.get("columns") === "all";
    const runs = await allRuns(wantsAll ? undefined : apiColumns(view.columns).join()).finally(() => setFetched(null));
    const names = wantsAll ? namesIn(runs) : namesShown(runs, view.columns);
    saveCsv(`${view.project ? `${view.project}-` : ""}runs.csv`, rowsOf(runs, names.slice(0, MAX_NAMES)));
    return Math.max(names.length - MAX_NAMES, 0);
  }

  return (
    <Dialog title={`Export ${plural(total, "run")}`} onClose={onClose}>
      <Form
        confirm="Download CSV"
        submit={save}
        onCancel={onClose}
        onDone={(more) => (more ? setLeftOut(more) : onClose())}
      >
        <p>
          The file has every matching run, not only this page: at most {count(MAX_ROWS)} rows, and {MAX_NAMES} metrics,
          parameters and tags.
        </p>
        <div role="radiogroup" aria-label="Metrics and parameters" className="stack tight">
          <label className={styles.check}>
            <input type="radio" name="columns" value="shown" defaultChecked />
            The metrics and parameters that are shown
          </label>
          <label className={styles.check}>
            <input type="radio" name="columns" value="all" />
            All metrics and parameters
          </label>
        </div>
        {fetched !== null && <p className="soft">{`Fetched ${count(fetched)} of ${count(total)}…`}</p>}
        {leftOut > 0 && (
          <Notice>The file is saved, without {plural(leftOut, "column")} that the fewest runs have.</Notice>
        )}
      </Form>
    </Dialog>
  );
}
