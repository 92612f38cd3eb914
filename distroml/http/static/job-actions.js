// Pausing, resuming, stopping and cancelling a job.

import { write } from "./api.js";
import { el } from "./dom.js";
import { dialog } from "./forms.js";
import { isDone } from "./model.js";
import { may } from "./session.js";
import { button } from "./widgets.js";

function howItSaves(job) {
  if (!job.workers.length) return "It has no workers now, and keeps what it has saved.";
  return job.spec.script
    ? "Its script is asked to end, and has some time to save."
    : "It saves a checkpoint at the next step.";
}

const ACTIONS = [
  {
    verb: "Pause",
    request: ["POST", "/pause"],
    applies: (job) => !job.stop_requested && !job.pause_requested,
    effect: (job) => `${howItSaves(job)} Its slots are free until you resume it.`,
  },
  {
    verb: "Resume",
    request: ["POST", "/resume"],
    applies: (job) => !job.stop_requested && job.pause_requested,
    effect: () => "It resumes from what it has saved, as soon as there are slots for it.",
  },
  {
    verb: "Stop",
    request: ["POST", "/stop"],
    applies: (job) => !job.stop_requested,
    effect: (job) => `${howItSaves(job)} This ends the job.`,
  },
  {
    verb: "Cancel",
    // Without `only`, this would remove a job that has ended meanwhile.
    request: ["DELETE", "?only=cancel"],
    applies: () => true,
    effect: () => "It ends now, without a final checkpoint.",
    danger: true,
  },
];

/** Buttons for what the caller may do with the job as it stands. */
export function jobButtons(job, path, caller, done) {
  if (isDone(job) || !may(caller, "submit", job.project)) return null;
  return ACTIONS.filter((action) => action.applies(job)).map(({ verb, request, effect, danger }) => {
    const [method, suffix] = request;
    const ask = () =>
      dialog({
        title: `${verb} this job?`,
        content: el("p", {}, effect(job)),
        confirm: `${verb} job`,
        dismiss: "Leave it",
        danger,
        submit: () => write(method, path + suffix),
        done,
      });
    return button(verb, ask, { class: danger && "danger" });
  });
}
