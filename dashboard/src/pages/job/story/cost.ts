import type { Schema } from "@/api/client";
import { count } from "@/model/format";

const FROM_MEMORY = "all ranks would restart from a snapshot in memory";

/** Describes what a failure would cost, in the words of the command line (`cost_text` in `losses.py`). */
export function costOf({ loses, save_step, reason }: Schema["Protection"]): string {
  if (loses === "everything") return "everything";
  if (reason.startsWith(FROM_MEMORY)) {
    return loses === "no_step" ? "at most one step" : "the steps since the last snapshot";
  }
  if (loses === "no_step") return "no step";
  return `the steps since ${save_step === null ? "the last save" : `the save of step ${count(save_step)}`}`;
}
