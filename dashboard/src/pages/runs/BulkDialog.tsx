import { type ReactNode, useState } from "react";
import { plural } from "@/model/format";
import { standing } from "@/model/statuses";
import { Dialog } from "@/ui/Dialog";
import { Field, Form } from "@/ui/Form";
import { Status } from "@/ui/Status";
import { type BulkAction, type Failure, forEach, TAG } from "./bulk";
import dialogs from "./dialogs.module.css";
import type { Run } from "./fields";
import styles from "./runs.module.css";

/** A bulk action and its runs, fixed when the dialog opens so that the user confirms exactly what they read. */
export interface Plan {
  action: BulkAction;
  runs: readonly Run[];
  /** The number of selected runs, including those that the action skips. */
  selected: number;
}

export interface Outcome extends Plan {
  failures: readonly Failure[];
}

interface Props {
  plan: Plan;
  onClose(): void;
  /** Called when all requests have finished, even if the dialog was closed earlier. */
  onDone(outcome: Outcome): void;
}

export function BulkDialog({ plan, onClose, onDone }: Props) {
  const { action, runs, selected } = plan;
  const [begun, setBegun] = useState(0);
  const title = `${action.verb} ${plural(runs.length, "run")}`;
  return (
    <Dialog title={`${title}?`} onClose={onClose}>
      <Form
        confirm={title}
        danger={action.danger}
        onCancel={begun ? undefined : onClose}
        submit={(values) =>
          forEach(runs, (run) => {
            setBegun((before) => before + 1);
            return action.request(run, values);
          })
        }
        onDone={(failures) => {
          onClose();
          onDone({ ...plan, failures });
        }}
      >
        <p>
          {action.effect}
          {selected > runs.length &&
            ` This leaves out ${selected - runs.length} of the ${selected} selected, because of their status or your role.`}
        </p>
        {action === TAG && <TagFields />}
        <Scrolling label="Affected runs">
          {runs.map((run) => (
            <li key={run.job_id} className="row">
              <span className="grow">
                {run.name} <code className="soft">{run.job_id}</code>
              </span>
              <Status status={standing(run)} />
            </li>
          ))}
        </Scrolling>
        {begun > 0 && <p className="soft">{`At run ${begun} of ${runs.length}…`}</p>}
      </Form>
    </Dialog>
  );
}

function TagFields() {
  const [removes, setRemoves] = useState(false);
  return (
    <>
      <Field label="Name">{(control) => <input {...control} name="name" required maxLength={63} />}</Field>
      <Field label="Value" hint="It may be empty.">
        {(control) => <input {...control} name="value" maxLength={128} disabled={removes} />}
      </Field>
      <label className={styles.check}>
        <input type="checkbox" name="remove" checked={removes} onChange={({ target }) => setRemoves(target.checked)} />
        Remove this tag instead
      </label>
    </>
  );
}

export function Report({ outcome: { action, runs, failures }, onClose }: { outcome: Outcome; onClose(): void }) {
  return (
    <Dialog
      title={`${action.past} ${runs.length - failures.length} of ${plural(runs.length, "run")}`}
      onClose={onClose}
    >
      <Scrolling label="Failures">
        {failures.map(({ run, message }) => (
          <li key={run.job_id}>
            <strong>{run.name}</strong> <code className="soft">{run.job_id}</code>
            <p className="danger">{message}</p>
          </li>
        ))}
      </Scrolling>
      <div className="row">
        <span className="grow" />
        <button type="button" className="primary" onClick={onClose}>
          Close
        </button>
      </div>
    </Dialog>
  );
}

function Scrolling({ label, children }: { label: string; children: ReactNode }) {
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard scrolls only what has the focus
    <ul className={dialogs.list} aria-label={label} tabIndex={0}>
      {children}
    </ul>
  );
}
