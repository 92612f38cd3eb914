import { type KeyboardEvent, useId, useRef, useState } from "react";
import { flushSync } from "react-dom";
import { capital } from "@/model/format";
import type { Names } from "./fields";
import styles from "./runs.module.css";
import { accepted, placeOfError, suggestionsAt } from "./suggestions";

export interface FilterProps {
  /** The filter that is applied. */
  value: string;
  onChange(value: string): void;
  onFocus(): void;
  names: Names | undefined;
  /** The error with which the API rejected `value`. */
  error: Error | null;
}

/** A combobox that suggests names, operators and values. Enter applies the filter. */
export function FilterInput({ value, onChange, onFocus, names, error }: FilterProps) {
  const id = useId();
  const input = useRef<HTMLInputElement>(null);
  const [text, setText] = useState(value);
  const [applied, setApplied] = useState(value);
  /** The cursor position that the suggestions are for, or null while they are closed. */
  const [cursor, setCursor] = useState<number | null>(null);
  const [active, setActive] = useState(-1);
  if (applied !== value) {
    setApplied(value);
    setText(value);
  }
  const { from, items } = cursor === null ? { from: 0, items: [] } : suggestionsAt(text.slice(0, cursor), names);

  function suggest(at: number | null) {
    setCursor(at);
    setActive(-1);
  }

  function accept(suggestion: string) {
    const next = accepted(text, from, cursor ?? from, suggestion);
    flushSync(() => {
      setText(next.text);
      suggest(next.cursor);
    });
    input.current?.setSelectionRange(next.cursor, next.cursor);
  }

  function onKeyDown(event: KeyboardEvent<HTMLInputElement>) {
    const { key, currentTarget } = event;
    const chosen = items[active];
    if (event.nativeEvent.isComposing) return;
    if (key === "ArrowDown" || key === "ArrowUp") {
      event.preventDefault();
      if (!items.length) suggest(currentTarget.selectionStart);
      else setActive(key === "ArrowDown" ? (active + 1) % items.length : (active > 0 ? active : items.length) - 1);
    } else if (chosen && (key === "Enter" || key === "Tab")) {
      event.preventDefault();
      accept(chosen.text);
    } else if (["Escape", "ArrowLeft", "ArrowRight", "Home", "End"].includes(key)) suggest(null);
  }

  return (
    <form
      className={styles.filter}
      onSubmit={(event) => {
        event.preventDefault();
        suggest(null);
        setText(text.trim());
        onChange(text.trim());
      }}
    >
      <div className={styles.combobox}>
        <input
          ref={input}
          role="combobox"
          aria-label="Filter"
          aria-autocomplete="list"
          aria-expanded={items.length > 0}
          aria-controls={`${id}-list`}
          aria-activedescendant={items[active] && `${id}-${active}`}
          aria-invalid={error !== null}
          aria-describedby={error ? `${id}-error` : undefined}
          className="mono"
          placeholder="Filter: loss < 0.5 and params.lr in (0.1, 0.01)"
          autoComplete="off"
          autoCapitalize="off"
          spellCheck={false}
          maxLength={2000}
          value={text}
          onChange={({ target }) => {
            setText(target.value);
            suggest(target.selectionStart);
            if (!target.value && value) onChange("");
          }}
          onKeyDown={onKeyDown}
          onFocus={onFocus}
          onClick={({ currentTarget }) => suggest(currentTarget.selectionStart)}
          onBlur={() => suggest(null)}
        />
        <div id={`${id}-list`} role="listbox" aria-label="Suggestions" hidden={!items.length}>
          {items.map((item, at) => (
            <div
              key={item.text}
              id={`${id}-${at}`}
              role="option"
              tabIndex={-1}
              aria-selected={at === active}
              onMouseDown={(event) => {
                event.preventDefault(); // the focus stays in the input
                accept(item.text);
              }}
            >
              <code>{item.text}</code> <small>{item.hint}</small>
            </div>
          ))}
        </div>
      </div>
      <button type="submit" className={text.trim() === value ? undefined : "primary"}>
        Apply
      </button>
      {error && <FilterError id={`${id}-error`} message={error.message} filter={value} />}
    </form>
  );
}

function FilterError({ id, message, filter }: { id: string; message: string; filter: string }) {
  const place = placeOfError(message, filter);
  return (
    <div id={id} role="alert" className={styles.error}>
      {place && (
        <code>
          {place.before}
          <mark>{place.wrong || " …"}</mark>
          {place.after}
        </code>
      )}
      <p>{place ? capital(place.what) : message}</p>
    </div>
  );
}
