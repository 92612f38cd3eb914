// Converts between a project's settings and the fields of its forms.

import type { Schema } from "@/api/client";
import { bytes, count } from "@/model/format";

export type Project = Schema["ProjectView"];
type Quota = Schema["Quota"];
/** The texts of a form's fields by name. A checkbox is "on" or "". */
export type Texts = Record<string, string>;

const GIB = 2 ** 30;

export interface Limit {
  name: keyof Quota;
  label: string;
  format(amount: number): string;
  /** Whether forms take this limit in GiB. */
  inGib?: boolean;
}

export const LIMITS: readonly Limit[] = [
  { name: "slots", label: "Slots", format: count },
  { name: "gpus", label: "GPUs", format: count },
  { name: "running_jobs", label: "Running jobs", format: count },
  { name: "stored_bytes", label: "Storage", format: bytes, inGib: true },
];

export const PREEMPTIONS = [
  ["by_priority", "For a job of this project with a higher priority"],
  ["over_share", "For another project, while this one has more than its share"],
  ["may_opt_out", "Jobs may opt out with preemptible: false"],
] as const;

const textOfAmount = (amount: number | null | undefined, unit = 1) =>
  amount == null ? "" : String(Number((amount / unit).toFixed(3)));

const amountOf = (text: string, unit = 1) => (text === "" ? null : Math.round(Number(text) * unit));

export const quotaTexts = (quota: Partial<Quota> = {}): Texts =>
  Object.fromEntries(LIMITS.map(({ name, inGib }) => [name, textOfAmount(quota[name], inGib ? GIB : 1)]));

export const settingsTexts = (project: Project): Texts => ({
  description: project.description ?? "",
  weight: String(project.weight),
  ...Object.fromEntries(PREEMPTIONS.map(([name]) => [name, project.preemption?.[name] ? "on" : ""])),
  min_run_s: textOfAmount(project.preemption?.min_run_s),
  stores: project.stores?.join("\n") ?? "",
  worker_memory_bytes: textOfAmount(project.worker_memory_bytes, GIB),
  worker_cpus: textOfAmount(project.worker_cpus),
});

/** Return a patch of only the edited fields, so that the rest is not rounded and others' changes are not undone. */
export function patchOf(before: Texts, values: FormData): Schema["ProjectPatch"] {
  function changed<T>(name: string, read: (text: string) => T): T | undefined {
    const text = String(values.get(name) ?? "").replaceAll("\r\n", "\n");
    return name in before && text !== before[name] ? read(text.trim()) : undefined;
  }
  return {
    description: changed("description", String),
    weight: changed("weight", Number),
    quota: Object.fromEntries(
      LIMITS.map(({ name, inGib }) => [name, changed(name, (text) => amountOf(text, inGib ? GIB : 1))]),
    ),
    preemption: {
      ...Object.fromEntries(PREEMPTIONS.map(([name]) => [name, changed(name, Boolean)])),
      min_run_s: changed("min_run_s", Number),
    },
    stores: changed("stores", (text) => text.split(/\s*\n\s*/).filter(Boolean)),
    worker_memory_bytes: changed("worker_memory_bytes", (text) => amountOf(text, GIB)),
    worker_cpus: changed("worker_cpus", (text) => (text === "" ? null : Number(text))),
  };
}

/** Describe the project's settings that differ from the defaults. */
export function policiesOf({ weight, preemption, worker_cpus, worker_memory_bytes, stores = [] }: Project): string[] {
  const causes = [preemption?.by_priority && "by priority", preemption?.over_share && "over its share"].filter(Boolean);
  const limits = [worker_cpus && `${worker_cpus} CPUs`, worker_memory_bytes && bytes(worker_memory_bytes)].filter(
    Boolean,
  );
  return [
    weight !== 1 && `weight ${weight}`,
    causes.length > 0 && `preempted ${causes.join(" and ")}`,
    limits.length > 0 && `at most ${limits.join(" and ")} for a worker`,
    stores.length > 0 && `stores: ${stores.join(", ")}`,
  ].filter((text) => text !== false);
}
