// Runs in groups, each with the mean and range of the columns that hold numbers.

import { keepPreviousData } from "@tanstack/react-query";
import { api, type Schema } from "@/api/client";
import { count, figure, joined, plural } from "@/model/format";
import { toneOf } from "@/model/statuses";
import { Problem } from "@/ui/Notice";
import { Pill } from "@/ui/Status";
import { TableFrame } from "@/ui/Table";
import { columnOf, NAME, type RunColumn, textCell } from "./columns";
import type { Names } from "./fields";
import { Headings, kindOf, RunRows } from "./Rows";
import controls from "./runs.module.css";
import styles from "./table.module.css";
import { useSelection } from "./useSelection";
import { useView } from "./useView";
import { apiColumns, bothFilters, rowColumns } from "./view";

type Group = Schema["RunGroup"];

const OF_RUNS = ["group", "name", "status", "project", "submitted_by", "workers"];
const RUNS_IN_A_GROUP = 20;

export function GroupBy({ names }: { names: Names | undefined }) {
  const { view, show } = useView();
  const fields = (kind: "params" | "tags") => names?.[kind].map(({ field }) => field) ?? [];
  const [params, tags] = [fields("params"), fields("tags")];
  const unlisted = ["", ...OF_RUNS, ...params, ...tags].includes(view.by) ? [] : [view.by];
  const options = (some: string[]) =>
    some.map((field) => (
      <option key={field} value={field}>
        {columnOf(field).heading}
      </option>
    ));
  return (
    <label className={controls.check}>
      <span className="soft">Group by</span>
      <select value={view.by} aria-label="Group by" onChange={({ target }) => show({ by: target.value, open: null })}>
        <option value="">Nothing</option>
        {options([...OF_RUNS, ...unlisted])}
        {params.length > 0 && <optgroup label="Parameters">{options(params)}</optgroup>}
        {tags.length > 0 && <optgroup label="Tags">{options(tags)}</optgroup>}
      </select>
    </label>
  );
}

/**
 * A table of run groups.
 * `isCurrent` is false while `groups` are from the previous view, whose aggregates may be for other columns.
 */
export function GroupTable({ groups, isCurrent }: { groups: readonly Group[]; isCurrent: boolean }) {
  const { view, show, change } = useView();
  const columns = view.columns.filter((field) => field !== view.by).map(columnOf);
  const asked = apiColumns(view.columns);
  return (
    <TableFrame label="Groups of runs">
      <Headings
        first={<span className="unseen">Select</span>}
        columns={[{ ...columnOf(view.by), isNumber: false }, ...columns]}
        sorting={{ sort: view.sort, onSort: (sort) => show({ sort }) }}
      />
      {groups.map((group) => {
        const isOpen = group.filter === view.open;
        return (
          <tbody key={group.filter}>
            <tr className={styles.group}>
              <th scope="rowgroup" colSpan={2}>
                <button
                  type="button"
                  className={styles.toggle}
                  aria-expanded={isOpen}
                  onClick={() => change({ open: isOpen ? null : group.filter }, { replace: true })}
                >
                  {groupValue(group, view.by)} <small>{plural(group.runs, "run")}</small>
                </button>
              </th>
              {columns.map((column) => (
                <td key={column.field} data-kind={kindOf(column)}>
                  {column.field === "status" ? (
                    <Statuses counts={group.statuses} />
                  ) : (
                    isCurrent && <Aggregate of={group.aggregates[asked.indexOf(column.field)]} column={column} />
                  )}
                </td>
              ))}
            </tr>
            {isOpen && <Members group={group} columns={[NAME, ...columns]} />}
          </tbody>
        );
      })}
    </TableFrame>
  );
}

function groupValue({ value }: Group, by: string) {
  const isUnset = value === null || (value === "" && !by.startsWith("tags."));
  if (isUnset) return <span className="soft">None</span>;
  return textCell(by === "status" ? String(value).toLowerCase() : value);
}

function Statuses({ counts }: { counts: Group["statuses"] }) {
  return (
    <div className={styles.statuses}>
      {Object.entries(counts).map(([status, runs]) => (
        <Pill key={status} tone={toneOf(status)}>
          {count(runs)} {status.toLowerCase()}
        </Pill>
      ))}
    </div>
  );
}

function Aggregate({ of, column }: { of: Schema["Aggregate"] | null | undefined; column: RunColumn }) {
  if (!of) return null;
  const show = (value: number | null) => (value === null ? "–" : (column.format ?? figure)(value));
  const spread = of.stdev !== null && `standard deviation ${show(of.stdev)}`;
  return (
    <div title={joined(`Mean of ${plural(of.runs, "run")}`, spread)}>
      <span className="unseen">mean </span>
      {show(of.mean)}
      {of.min !== of.max && <small className={styles.spread}>{` ${show(of.min)} to ${show(of.max)}`}</small>}
      {of.not_finite > 0 && (
        <small className={styles.flaw}>
          <span className="danger">{` ${count(of.not_finite)} not finite`}</span>
        </small>
      )}
    </div>
  );
}

function Members({ group, columns }: { group: Group; columns: readonly RunColumn[] }) {
  const { view, choice, show } = useView();
  const selection = useSelection();
  const filter = bothFilters(choice.filter, group.filter);
  const query = { ...choice, filter, columns: rowColumns(view.columns), limit: RUNS_IN_A_GROUP };
  const { data, error } = api.useQuery(
    "get",
    "/api/experiments",
    { params: { query } },
    { placeholderData: keepPreviousData },
  );
  return (
    <>
      <RunRows runs={data?.runs ?? []} columns={columns} selection={selection} />
      {(!data || data.total > data.runs.length) && (
        <tr aria-busy={!data && !error}>
          <td />
          <td colSpan={columns.length}>
            {data ? (
              <button type="button" onClick={() => show({ filter, by: null, open: null })}>
                Show all {plural(data.total, "run")}
              </button>
            ) : error ? (
              <Problem error={error} />
            ) : (
              <span className="soft">Loading…</span>
            )}
          </td>
        </tr>
      )}
    </>
  );
}
