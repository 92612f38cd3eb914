// Explains why each checkpoint is kept, following the node's retention rules.

import type { Schema } from "@/api/client";
import { count } from "@/model/format";

export type Checkpoint = Schema["CheckpointView"];
export type Policy = Schema["Checkpointing"];

export const isSound = (checkpoint: Checkpoint) => checkpoint.status === "COMMITTED";

/** Return the reasons to keep each checkpoint, keyed by step. `checkpoints` must be sorted oldest first. */
export function reasonsToKeep(checkpoints: readonly Checkpoint[], policy: Policy): Map<number, string[]> {
  const reasons = new Map(checkpoints.map(({ step }): [number, string[]] => [step, []]));
  const add = (one: Checkpoint | undefined, reason: string) => one && reasons.get(one.step)?.push(reason);
  const sound = checkpoints.filter(isSound);
  const { keep_last: last = 1, keep_every_n_steps: every } = policy;
  const best = Math.max(policy.keep_best ?? 0, policy.export_best ? 1 : 0);

  for (const one of sound.slice(-last)) add(one, one === sound.at(-1) ? "newest" : `among the last ${last}`);
  for (const one of sound) if (every && one.step % every === 0) add(one, `every ${count(every)} steps`);

  const sign = policy.best_is === "max" ? 1 : -1;
  const ranked = sound
    .filter((one) => one.finite !== false && one.metric !== null)
    .sort((a, b) => sign * ((b.metric ?? 0) - (a.metric ?? 0)) || a.step - b.step);
  for (const one of ranked.slice(0, best)) {
    add(one, one === ranked[0] ? `best ${policy.best_metric}` : `among the best ${best}`);
  }
  if (sound.at(-1)?.finite === false)
    add(
      sound.findLast((one) => one.finite),
      "last finite one",
    );

  const users = new Map(checkpoints.flatMap((one) => (one.refers_to ?? []).map((directory) => [directory, one.step])));
  for (const one of checkpoints) {
    if (users.has(one.directory)) add(one, `step ${count(users.get(one.directory))} uses its files`);
  }
  return reasons;
}
