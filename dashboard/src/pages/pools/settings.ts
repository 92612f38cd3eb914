// Converts between a pool's settings and the texts of its form.

import type { Schema } from "@/api/client";

export type Texts = Record<string, string>;

export const NUMBERS = [
  { name: "min_hosts", label: "Fewest hosts", min: 0, placeholder: "0" },
  { name: "max_hosts", label: "Most hosts", min: 0, required: true },
  { name: "slots", label: "Slots per host", min: 1, required: true },
  { name: "gpus", label: "GPUs per host", min: 0, placeholder: "0" },
  { name: "grow_after_s", label: "Grow after, in seconds", min: 0, step: "any", placeholder: "10" },
  { name: "idle_after_s", label: "Shrink after, in seconds", min: 1, step: "any", placeholder: "300" },
  { name: "join_timeout_s", label: "Join timeout, in seconds", min: 1, step: "any", placeholder: "900" },
  { name: "priority", label: "Priority", placeholder: "0" },
] as const;

export function textsOf(settings: Schema["PoolSettings"] = {}): Texts {
  return {
    ...Object.fromEntries(NUMBERS.map(({ name }) => [name, String(settings[name] ?? "")])),
    gpu_model: settings.gpu_model ?? "",
    labels: Object.entries(settings.labels ?? {})
      .map(([name, value]) => `${name}=${value}`)
      .join(", "),
  };
}

/** Return a patch of only the edited settings, so that it does not undo others' concurrent changes. */
export function patchOf(before: Texts, values: FormData): Schema["PoolPatch"] {
  const edited = Object.entries(before).flatMap(([name, old]) => {
    const text = String(values.get(name)).trim();
    if (text === old) return [];
    return [[name, name === "labels" ? labelsOf(text) : name === "gpu_model" ? text : Number(text)]];
  });
  return Object.fromEntries(edited);
}

function labelsOf(text: string): Record<string, string> {
  const pairs = text.split(",").filter((pair) => pair.trim());
  return Object.fromEntries(
    pairs.map((pair) => {
      const parts = pair.split("=").map((part) => part.trim());
      if (parts.length !== 2)
        throw new Error(`Labels: write '${pair.trim()}' as name=value, with commas between labels.`);
      return parts;
    }),
  );
}
