import { useRef, useState } from "react";
import type { Json, JsonObject } from "../spec/json";
import { fromText, toText, withLooseNumber } from "../spec/values";
import styles from "./fields.module.css";

interface Props {
  /** The prefix of the controls' accessible names. */
  label: string;
  /** The JSON Schema types of the map's values. */
  types: readonly string[];
  initial: JsonObject;
  onChange(value: JsonObject): void;
}

interface Row {
  key: number;
  name: string;
  text: string;
  /** The row's JSON value, which stays exactly as given until `text` is edited. */
  value: Json;
}

/** An editor for name-value pairs. Rows are local state, since they may be blank or share a name during typing. */
export function MapInput({ label, types, initial, onChange }: Props) {
  const [rows, setRows] = useState(() =>
    [...initial].map(([name, value], key): Row => ({ key, name, value, text: toText(value, types) })),
  );
  const [added, setAdded] = useState<number | null>(null);
  const addButton = useRef<HTMLButtonElement>(null);
  const twice = rows.find(({ name }, i) => name && rows.findIndex((row) => row.name === name) < i);

  function update(next: Row[]) {
    setRows(next);
    onChange(new Map(next.filter((row) => row.name || row.text).map((row) => [row.name.trim(), row.value])));
  }
  const edit = (row: Row, change: Partial<Row>) => update(rows.with(rows.indexOf(row), { ...row, ...change }));

  return (
    <div className={styles.map}>
      {rows.map((row, i) => (
        <div key={row.key} className={styles.pair}>
          <input
            aria-label={`${label}: name ${i + 1}`}
            placeholder="name"
            spellCheck={false}
            autoCapitalize="none"
            // biome-ignore lint/a11y/noAutofocus: only in a row that its user has just added
            autoFocus={row.key === added}
            value={row.name}
            onChange={({ target }) => edit(row, { name: target.value })}
          />
          <input
            aria-label={`${label}: value ${i + 1}`}
            placeholder="value"
            spellCheck={false}
            autoCapitalize="none"
            value={row.text}
            onChange={({ target: { value: text } }) =>
              edit(row, { text, value: withLooseNumber(fromText(text, types), types) })
            }
          />
          <button
            type="button"
            aria-label={`${label}: remove ${row.name || i + 1}`}
            onClick={() => {
              update(rows.filter((one) => one !== row));
              addButton.current?.focus();
            }}
          >
            ×
          </button>
        </div>
      ))}
      {twice && (
        <p role="status" className="small danger">
          {twice.name} is there twice; only the last one counts.
        </p>
      )}
      <button
        ref={addButton}
        type="button"
        aria-label={`Add to ${label}`}
        onClick={() => {
          const key = Math.max(-1, ...rows.map((row) => row.key)) + 1;
          setAdded(key);
          setRows([...rows, { key, name: "", text: "", value: "" }]);
        }}
      >
        Add
      </button>
    </div>
  );
}
