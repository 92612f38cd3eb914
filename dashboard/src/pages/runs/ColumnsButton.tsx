import { useState } from "react";
import { rememberColumns } from "@/model/chosenColumns";
import { count, plural } from "@/model/format";
import { Dialog } from "@/ui/Dialog";
import { Problem } from "@/ui/Notice";
import { BUILT_IN, columnOf } from "./columns";
import dialogs from "./dialogs.module.css";
import type { Names } from "./fields";
import styles from "./runs.module.css";
import { useView } from "./useView";
import { MAX_COLUMNS } from "./view";

/** The most columns listed for each kind. The search finds the others. */
const MAX_LISTED = 100;

const differs = ({ values }: { values: string[] }) => values.length !== 1;

interface Props {
  names: { data: Names | undefined; error: unknown; isStale: boolean; refetch(): unknown };
}

export function ColumnsButton({ names }: Props) {
  const [isOpen, setOpen] = useState(false);
  function open() {
    if (names.isStale) names.refetch();
    setOpen(true);
  }
  return (
    <>
      <button type="button" onClick={open}>
        Columns
      </button>
      {isOpen && <ColumnsDialog names={names} onClose={() => setOpen(false)} />}
    </>
  );
}

function ColumnsDialog({ names: { data: names, error }, onClose }: Props & { onClose(): void }) {
  const { view, change } = useView();
  const { columns } = view;
  const [wanted, setWanted] = useState("");
  function choose(chosen: string | null) {
    rememberColumns(chosen);
    change({ columns: chosen }, { replace: true });
  }
  // An empty list would select the default columns.
  const set = (fields: string[]) => choose(fields.join() || "name");
  const without = (field: string) => columns.filter((one) => one !== field);

  /** Add a column. A metric, parameter or tag goes after the last such column or the loss, where it is in view. */
  function add(field: string) {
    const at = columns.findLastIndex((one) => one === "loss" || one.includes(".")) + 1;
    set(at && field.includes(".") ? columns.toSpliced(at, 0, field) : [...columns, field]);
  }

  const kinds: [string, { field: string; name: string; runs?: number }[]][] = [
    ["Metrics", names?.metrics ?? []],
    ["Parameters that differ", names?.params.filter(differs) ?? []],
    ["Tags", names?.tags ?? []],
    ["Run", BUILT_IN.map(({ field, heading }) => ({ field, name: heading }))],
    ["Other parameters", names?.params.filter((one) => !differs(one)) ?? []],
  ];
  return (
    <Dialog title="Columns" onClose={onClose}>
      <input
        type="search"
        aria-label="Find a column"
        placeholder="Find a metric, parameter or tag"
        value={wanted}
        onChange={({ target }) => setWanted(target.value)}
      />
      <Problem error={error} />
      <div className={dialogs.chooser} aria-busy={!names && !error}>
        <div>
          {kinds.map(([kind, all]) => {
            const found = all.filter(({ name }) => name.toLowerCase().includes(wanted.trim().toLowerCase()));
            return (
              found.length > 0 && (
                <fieldset key={kind}>
                  <legend>{kind}</legend>
                  {found.slice(0, MAX_LISTED).map(({ field, name, runs }) => (
                    <label key={field} className={styles.check} title={runs ? `${name}: ${plural(runs, "run")}` : name}>
                      <input
                        type="checkbox"
                        checked={columns.includes(field)}
                        disabled={columns.length >= MAX_COLUMNS && !columns.includes(field)}
                        onChange={({ target }) => (target.checked ? add(field) : set(without(field)))}
                      />
                      <span>{name}</span>
                    </label>
                  ))}
                  {found.length > MAX_LISTED && (
                    <small>{count(found.length - MAX_LISTED)} more; type to find them.</small>
                  )}
                </fieldset>
              )
            );
          })}
          {names?.complete === false && <small>There are more names. Only those of the newest runs are listed.</small>}
        </div>
        <fieldset>
          <legend>Order{columns.length >= MAX_COLUMNS && ` (at most ${MAX_COLUMNS})`}</legend>
          {columns.map(columnOf).map(({ field, heading }, at) => (
            <div key={field} className={styles.check}>
              <span className="grow">{heading}</span>
              <button
                type="button"
                aria-label={`Move ${heading} left`}
                onClick={() => set(without(field).toSpliced(Math.max(at - 1, 0), 0, field))}
              >
                ↑
              </button>
              <button type="button" aria-label={`Hide ${heading}`} onClick={() => set(without(field))}>
                ×
              </button>
            </div>
          ))}
        </fieldset>
      </div>
      <div className="row">
        <button type="button" onClick={() => choose(null)}>
          Reset
        </button>
        <span className="grow" />
        <button type="button" className="primary" onClick={onClose}>
          Done
        </button>
      </div>
    </Dialog>
  );
}
