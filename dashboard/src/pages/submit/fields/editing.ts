import { createContext, use } from "react";
import type { Json, JsonObject, Path } from "../spec/json";

/** The state that all fields of the form share. */
export interface Editing {
  spec: JsonObject;
  change(path: Path, value: Json | undefined): void;
  /** The API's last validation error, if it names a field. */
  refusal: { id: string; message: string } | null;
  /** Suggested values from this cluster, keyed by field id. */
  suggestions: Record<string, readonly string[] | undefined>;
}

export const EditingContext = createContext<Editing | null>(null);

export function useEditing(): Editing {
  const editing = use(EditingContext);
  if (!editing) throw new Error("A field of a specification needs its form.");
  return editing;
}

/** The id and ARIA attributes to spread into a form control. */
export interface Labelled {
  id: string;
  "aria-describedby": string;
  "aria-invalid": boolean;
}
