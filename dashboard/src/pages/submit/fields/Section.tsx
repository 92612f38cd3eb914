import { type ReactNode, useState } from "react";
import { Pill } from "@/ui/Status";
import { countSet } from "../spec/draft";
import { valueAt } from "../spec/json";
import { isListed, type View } from "../spec/layout";
import { childrenOf, flattened, isOptional, isSection, type SpecField } from "../spec/schema";
import { useEditing } from "./editing";
import { FieldRow } from "./FieldRow";
import styles from "./fields.module.css";

/** Collapsible sections with all fields but the common ones. Fields that belong to no section come first. */
export function Sections({ fields, view }: { fields: readonly SpecField[]; view: View }) {
  const listed = fields.filter((field) => isListed(field, view));
  const loose = listed.filter((field) => !isSection(field));
  return (
    <>
      {loose.length > 0 && (
        <Folding name="general" description="Labels, environment, limits and more." fields={loose} view={view} />
      )}
      {listed.filter(isSection).map((field) => (
        <Section key={field.id} field={field} view={view} />
      ))}
    </>
  );
}

function Section({ field, view }: { field: SpecField; view: View }) {
  const { spec, change, refusal } = useEditing();
  const fields = childrenOf(field).filter((one) => isListed(one, view));
  const isUsed = valueAt(spec, field.path) != null;
  return (
    <Folding
      name={field.id}
      description={field.description}
      fields={fields}
      view={view}
      isOn={isUsed && isOptional(field)}
    >
      {isOptional(field) && (
        <label className="row">
          <input
            type="checkbox"
            checked={isUsed}
            onChange={({ target }) => change(field.path, target.checked ? new Map() : undefined)}
          />
          Use {field.id}
        </label>
      )}
      {refusal?.id === field.id && (
        <p role="alert" className={styles.refusal}>
          {refusal.message}
        </p>
      )}
    </Folding>
  );
}

interface FoldingProps {
  name: string;
  description: string;
  fields: readonly SpecField[];
  view: View;
  /** Whether this optional section is enabled, even if none of its fields is set. */
  isOn?: boolean;
  children?: ReactNode;
}

function Folding({ name, description, fields, view, isOn, children }: FoldingProps) {
  const { refusal } = useEditing();
  const [isOpened, setOpened] = useState(false);
  const isRefused = refusal !== null && [name, ...flattened(fields).map((one) => one.id)].includes(refusal.id);
  if (isRefused && !isOpened) setOpened(true);
  const isOpen = isOpened || view.search !== "";
  const set = fields.reduce((n, one) => n + countSet(one, view.sent), 0);
  return (
    <details className={styles.section} data-field={name} open={isOpen}>
      {/* biome-ignore lint/a11y/noStaticElementInteractions: a summary is a control, which keys click too */}
      <summary
        onClick={(event) => {
          event.preventDefault();
          setOpened(!isOpen);
        }}
      >
        <span className={styles.name}>{name}</span>
        {(set > 0 || isOn) && <Pill tone="go">{set ? `${set} set` : "on"}</Pill>}
        <span className="small soft">{description}</span>
      </summary>
      {isOpen && (
        <div className="stack">
          {children}
          <Fields fields={fields.filter((one) => !isSection(one))} />
          {fields.some(isSection) && (
            <div className={styles.nested}>
              {fields.filter(isSection).map((one) => (
                <Section key={one.id} field={one} view={view} />
              ))}
            </div>
          )}
        </div>
      )}
    </details>
  );
}

export function Fields({ fields }: { fields: readonly SpecField[] }) {
  return (
    fields.length > 0 && (
      <div className={styles.fields}>
        {fields.map((field) => (
          <FieldRow key={field.id} field={field} />
        ))}
      </div>
    )
  );
}
