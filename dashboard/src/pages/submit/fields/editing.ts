import { createContext, use } from "react";
import type { Json, JsonObject, Path } from "../spec/json";

/** What all fields of the form share. */
export interface Editing {
  spec: JsonObject;
  change(path: Path, value: Json | undefined): void;
  /** The last refusal, if it names a field. */
  refusal: { id: string; message: string } | null;
  /** What this cluster has for a field, by its id. */
  suggestions: Record<string, readonly string[] | undefined>;
}

export const EditingContext = createContext<Editing | null>(null);

export function useEditing(): Editing {
  const editing = use(EditingContext);
  if (!editing) throw new Error("A field of a specification needs its form.");
  return editing;
}

/** Spread into a control. */
export interface Labelled {
  id: string;
  "aria-describedby": string;
  "aria-invalid": boolean;
}
