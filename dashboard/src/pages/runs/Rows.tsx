// The headings and rows that all tables of runs share.

import { type KeyboardEvent, type MouseEvent, type ReactNode, useRef } from "react";
import { useNavigate } from "react-router";
import { to } from "@/model/addresses";
import type { RunColumn } from "./columns";
import type { Run } from "./fields";
import styles from "./table.module.css";
import type { Selection } from "./useSelection";
import { LABELS, nextSort, sortedBy } from "./view";

export const kindOf = (column: RunColumn) => (column.isNumber ? "number" : undefined);

interface HeadingsProps {
  columns: readonly RunColumn[];
  /** The header of the checkbox column. */
  first?: ReactNode;
  sorting?: { sort: string; onSort(sort: string): void };
}

export function Headings({ columns, first, sorting }: HeadingsProps) {
  const sorted = sorting && sortedBy(sorting.sort);
  return (
    <thead>
      <tr>
        {first && (
          <th scope="col" className={styles.choose}>
            {first}
          </th>
        )}
        {columns.map((column) => {
          const order = sorted?.field === column.field ? (sorted.descending ? "descending" : "ascending") : undefined;
          const heading = (
            <>
              {column.kind && <small className={styles.kind}>{column.kind} </small>}
              <span title={column.heading}>{column.heading}</span>
            </>
          );
          return (
            <th key={column.field} scope="col" data-kind={kindOf(column)} aria-sort={order}>
              {sorting && column.field !== LABELS ? (
                <button
                  type="button"
                  className={styles.sort}
                  onClick={() => sorting.onSort(nextSort(sorting.sort, column.field))}
                >
                  {heading}
                </button>
              ) : (
                heading
              )}
            </th>
          );
        })}
      </tr>
    </thead>
  );
}

const STEPS: Record<string, number> = { ArrowDown: 1, ArrowUp: -1 };

interface RowsProps {
  runs: readonly Run[];
  columns: readonly RunColumn[];
  /** The selection state. If given, each row has a checkbox; arrow keys move among them, and Shift selects a range. */
  selection?: Selection;
}

export function RunRows({ runs, columns, selection }: RowsProps) {
  const navigate = useNavigate();
  const anchor = useRef<string>(undefined);
  const idsBetween = (a: number, b: number) => runs.slice(Math.min(a, b), Math.max(a, b) + 1).map((run) => run.job_id);

  function toggle(at: number, isOn: boolean, asRange: boolean) {
    const from = asRange ? runs.findIndex((run) => run.job_id === anchor.current) : -1;
    anchor.current = runs[at]?.job_id;
    selection?.set(idsBetween(from < 0 ? at : from, at), isOn);
  }

  function move(event: KeyboardEvent<HTMLElement>, at: number) {
    const step = STEPS[event.key];
    if (!step || !runs[at + step]) return;
    event.preventDefault();
    event.currentTarget.closest("tbody")?.querySelectorAll("input")[at + step]?.focus();
    if (event.shiftKey) selection?.set(idsBetween(at, at + step), true);
  }

  /** Open a run when its row is clicked, as a wider target for the mouse. Keyboard users have the link. */
  function open({ target, ctrlKey, metaKey }: MouseEvent, run: Run) {
    const isOnControl = target instanceof Element && target.closest(`a, .${styles.choose}`);
    if (!isOnControl && !ctrlKey && !metaKey && !getSelection()?.toString()) void navigate(to.job(run.job_id));
  }

  return runs.map((run, at) => (
    <tr
      key={run.job_id}
      className={styles.run}
      data-selected={selection?.has(run.job_id) || undefined}
      onClick={(event) => open(event, run)}
    >
      {selection && (
        <td className={styles.choose}>
          <label>
            <input
              type="checkbox"
              aria-label={`Select ${run.name}`}
              checked={selection.has(run.job_id)}
              onChange={({ target, nativeEvent }) =>
                toggle(at, target.checked, "shiftKey" in nativeEvent && nativeEvent.shiftKey === true)
              }
              onKeyDown={(event) => move(event, at)}
            />
          </label>
        </td>
      )}
      {columns.map((column) => (
        <td key={column.field} data-kind={kindOf(column)}>
          {column.cell(run)}
        </td>
      ))}
    </tr>
  ));
}
