import { TableFrame } from "@/ui/Table";
import { columnOf, NAME } from "./columns";
import type { Run } from "./fields";
import { Headings, RunRows } from "./Rows";
import { useSelection } from "./useSelection";
import { useView } from "./useView";

/** A sortable table of one page of runs, with checkboxes to select them. */
export function RunTable({ runs }: { runs: readonly Run[] }) {
  const { view, show } = useView();
  const selection = useSelection();
  const columns = [NAME, ...view.columns.map(columnOf)];
  const ids = runs.map((run) => run.job_id);
  const selected = ids.filter(selection.has).length;
  const all = (
    <label>
      <span className="unseen">Select all on this page</span>
      <input
        type="checkbox"
        checked={selected > 0 && selected === ids.length}
        ref={(box) => {
          if (box) box.indeterminate = selected > 0 && selected < ids.length;
        }}
        onChange={({ target }) => selection.set(ids, target.checked)}
      />
    </label>
  );
  return (
    <TableFrame label="Runs">
      <Headings columns={columns} first={all} sorting={{ sort: view.sort, onSort: (sort) => show({ sort }) }} />
      <tbody>
        <RunRows runs={runs} columns={columns} selection={selection} />
      </tbody>
    </TableFrame>
  );
}
