import { useId, useRef, useState } from "react";
import { joined } from "@/model/format";
import { defaultOf, kindOf } from "../spec/draft";
import { type Json, valueAt } from "../spec/json";
import type { Shape, SpecField } from "../spec/schema";
import { Control, LONG_TEXTS } from "./Control";
import { useEditing } from "./editing";
import styles from "./fields.module.css";

const SHAPE_NAMES = { scalar: "text", list: "list", map: "table" };
const nameOf = (shape: Shape) => (shape.is === "section" ? shape.title.toLowerCase() : SHAPE_NAMES[shape.is]);

function holds(shape: Shape, value: Json): boolean {
  if (value instanceof Map) return shape.is === "map" || shape.is === "section";
  return shape.is === (Array.isArray(value) ? "list" : "scalar");
}

/** One field of the form, labelled with the name that it has in specification files and validation errors. */
export function FieldRow({ field }: { field: SpecField }) {
  const { spec, change, refusal } = useEditing();
  const id = useId();
  const value = valueAt(spec, field.path);
  const [chosen, setChosen] = useState(field.shapes[0]);
  const shape = (value != null && field.shapes.find((one) => holds(one, value))) || chosen;
  const ofOtherShapes = useRef(new Map<Shape, Json | undefined>());
  const isRefused = refusal?.id === field.id;
  const describedBy = `${id}-hint${isRefused ? ` ${id}-refusal` : ""}`;
  const isGroup = shape.is === "map" || shape.is === "section";
  const Name = isGroup ? "span" : "label";

  function choose(next: Shape) {
    ofOtherShapes.current.set(shape, value);
    setChosen(next);
    change(field.path, ofOtherShapes.current.get(next));
  }

  return (
    <div className={styles.field} data-field={field.id} data-wide={isGroup || LONG_TEXTS.includes(field.id)}>
      <div className={styles.head}>
        <Name htmlFor={isGroup ? undefined : id} className={styles.name}>
          {field.path.length > 1 && <span className={styles.parent}>{field.path.slice(0, -1).join(".")}.</span>}
          <wbr />
          {field.path.at(-1)}
        </Name>
        {field.shapes.length > 1 && (
          <select
            aria-label={`Form of ${field.id}`}
            data-shape
            value={field.shapes.indexOf(shape)}
            onChange={({ target }) => choose(field.shapes[Number(target.value)] ?? shape)}
          >
            {field.shapes.map((one, i) => (
              <option key={nameOf(one)} value={i}>
                {nameOf(one)}
              </option>
            ))}
          </select>
        )}
      </div>
      <Control
        field={field}
        shape={shape}
        labelled={{ id, "aria-describedby": describedBy, "aria-invalid": isRefused }}
      />
      {isRefused && (
        <p id={`${id}-refusal`} role="alert" className={styles.refusal}>
          {refusal.message}
        </p>
      )}
      <p id={`${id}-hint`} className="small soft">
        {joined(
          field.isRequired && "required",
          (shape.is === "section" && shape.fields[0]?.description) || describe(field, kindOf(spec) === "scripts"),
          shape.is === "scalar" && !/^\d/.test(field.description) && shape.range, // unless the description has it
          field.id.startsWith("hyperparameters.") && defaultOf(field, spec) === undefined && "empty: as in Trainer",
        )}
      </p>
    </div>
  );
}

/** Return a field's hint. `code` and `dataset` get their own: the schema's are for files and all kinds of jobs. */
function describe(field: SpecField, isScript: boolean): string {
  if (field.id === "code") return "the name of an earlier upload, as in a job's details; empty: no files are sent";
  if (field.id === "dataset" && isScript) return "optional: a registered dataset for distroml.dataset()";
  return field.default === null ? field.description.replace(/\bnull\b/g, "empty") : field.description;
}
