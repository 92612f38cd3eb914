import type { Schema } from "@/api/client";
import { count } from "@/model/format";

/** The words with which a node of release 0.5.0, which reports no plan, begins the reason for a rollback. */
const FROM_MEMORY = "all ranks would restart from a snapshot in memory";

/** Describes what a failure would cost, in the words of the command line (`cost_text` in `losses.py`). */
export function costOf({ loses, save_step, reason, plan }: Schema["Protection"]): string {
  if (loses === "everything") return "everything";
  if (plan ? plan.restore === "rollback" : reason.startsWith(FROM_MEMORY)) {
    return loses === "no_step" ? "at most one step" : "the steps since the last snapshot";
  }
  if (loses === "no_step") return "no step";
  return `the steps since ${save_step === null ? "the last save" : `the save of step ${count(save_step)}`}`;
}

/** Describes a script's plan without a reason that was `said`, as `plan_text` in `losses.py` does. */
export function planOf({ restore, reason }: Schema["Plan"], said: string): string {
  return said.includes(reason) ? restore : `${restore}, since ${reason}`;
}
