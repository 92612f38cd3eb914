import { defaultOf, kindOf } from "../spec/draft";
import { objectOf, valueAt } from "../spec/json";
import type { Shape, SpecField } from "../spec/schema";
import { fromText, toText } from "../spec/values";
import { type Labelled, useEditing } from "./editing";
import { MapInput } from "./MapInput";

/** The ids of the fields whose text may have several lines. */
export const LONG_TEXTS = ["script", "notes"];
const AS_TYPED = { spellCheck: false, autoCapitalize: "none", autoComplete: "off" };

/** The input for one shape (value type) of a field. An empty input means the default, which it shows in grey. */
export function Control({ field, shape, labelled }: { field: SpecField; shape: Shape; labelled: Labelled }) {
  const { spec, change, suggestions } = useEditing();
  const value = valueAt(spec, field.path);
  const usual = defaultOf(field, spec);

  if (shape.is === "section") {
    return shape.fields.map((one) => <Control key={one.id} field={one} shape={one.shapes[0]} labelled={labelled} />);
  }
  if (shape.is === "map") {
    return (
      <MapInput
        label={field.id}
        types={shape.types}
        initial={objectOf(value)}
        onChange={(map) => change(field.path, map.size ? map : undefined)}
      />
    );
  }
  if (shape.is === "list") {
    const shown = value ?? usual;
    const lines = Array.isArray(shown) ? shown.map((line) => toText(line, ["string"])) : [];
    const whenEmpty = Array.isArray(usual) ? [] : undefined;
    return (
      <textarea
        {...labelled}
        {...AS_TYPED}
        rows={2}
        placeholder="one on each line"
        value={lines.join("\n")}
        onChange={({ target }) => change(field.path, target.value ? target.value.split("\n") : whenEmpty)}
      />
    );
  }
  if (shape.types[0] === "boolean" && typeof usual === "boolean") {
    return (
      <input
        {...labelled}
        type="checkbox"
        checked={(value ?? usual) === true}
        onChange={({ target }) => change(field.path, target.checked)}
      />
    );
  }

  const text = toText(value, shape.types);
  const isMeaningless = field.id === "dataset" && kindOf(spec) === "scripts";
  const usualText = usual === null || isMeaningless ? "" : toText(usual, shape.types);
  const placeholder = usualText && `${usualText} (default)`;
  const props = {
    ...labelled,
    value: value === null && usual === null ? "" : text,
    onChange: ({ target }: { target: { value: string } }) =>
      change(field.path, target.value ? fromText(target.value, shape.types) : undefined),
  };
  const choices = shape.types[0] === "boolean" ? ["true", "false"] : field.choices;
  if (choices) {
    const others = [...new Set([...choices, props.value])].filter((one) => one && one !== usualText);
    return (
      <select {...props} value={props.value === usualText ? "" : props.value}>
        <option value="">{placeholder || "default"}</option>
        {others.map((one) => (
          <option key={one}>{one}</option>
        ))}
      </select>
    );
  }
  if (LONG_TEXTS.includes(field.id)) return <textarea {...props} {...AS_TYPED} rows={2} />;
  const offered = suggestions[field.id] ?? field.examples;
  const list = `${labelled.id}-list`;
  return (
    <>
      <input {...props} {...AS_TYPED} placeholder={placeholder} list={offered && list} />
      {offered && (
        <datalist id={list}>
          {offered.map((one) => (
            <option key={one} value={one} />
          ))}
        </datalist>
      )}
    </>
  );
}
