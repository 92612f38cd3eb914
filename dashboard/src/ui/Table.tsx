import type { Key, ReactNode } from "react";
import styles from "./ui.module.css";

export interface Column<T> {
  heading: string;
  cell(row: T): ReactNode;
  /** The kind of content: numbers are right-aligned, and text wraps. */
  kind?: "number" | "text";
  /** Whether the heading is for screen readers only, as for a column of buttons. */
  unseen?: boolean;
}

interface Props<T> {
  label: string;
  /** The columns to show. Entries that are `false` are skipped. */
  columns: readonly (Column<T> | false)[];
  rows: readonly T[];
  keyOf(row: T, index: number): Key;
}

export function Table<T>({ label, columns, rows, keyOf }: Props<T>) {
  const shown = columns.filter((column) => column !== false);
  return (
    <TableFrame label={label}>
      <thead>
        <tr>
          {shown.map(({ heading, kind, unseen }) => (
            <th key={heading} scope="col" data-kind={kind}>
              {unseen ? <span className="unseen">{heading}</span> : heading}
            </th>
          ))}
        </tr>
      </thead>
      <tbody>
        {rows.map((row, index) => (
          <tr key={keyOf(row, index)}>
            {shown.map(({ heading, kind, cell }) => (
              <td key={heading} data-kind={kind}>
                {cell(row)}
              </td>
            ))}
          </tr>
        ))}
      </tbody>
    </TableFrame>
  );
}

/** A styled table for callers that render their own rows. The table scrolls sideways if it does not fit. */
export function TableFrame({ label, children }: { label: string; children: ReactNode }) {
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard scrolls only what has the focus
    <div className={styles.scroll} tabIndex={0}>
      <table className={styles.table} aria-label={label}>
        {children}
      </table>
    </div>
  );
}
