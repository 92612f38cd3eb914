import { useState } from "react";
import { Link, useNavigate } from "react-router";
import { to } from "@/model/addresses";
import { worksOnDataset } from "@/model/datasetJobs";
import { isLaunched } from "@/model/setting";
import { may, useCaller } from "@/session/caller";
import { Dialog } from "@/ui/Dialog";
import { Form } from "@/ui/Form";
import type { TabProps } from "../job";
import { ACTIONS, canResubmit, type JobAction, REMOVE } from "./actions";
import styles from "./actions.module.css";

/** Buttons for the actions that the caller may take on the job in its current state. */
export function JobActions({ job }: TabProps) {
  // Kept here so that a dialog outlives its button: if the job ends meanwhile, the dialog shows the API's error.
  const [asked, setAsked] = useState<JobAction | null>(null);
  const navigate = useNavigate();
  const close = () => setAsked(null);
  if (!may(useCaller(), "submit", job.project)) return null;
  const maySubmit = !isLaunched(job);
  return (
    <div className={styles.actions}>
      {maySubmit && canResubmit(job) && (
        <Link className="button" to={to.submit({ job: job.job_id })}>
          Resubmit
        </Link>
      )}
      {maySubmit && !worksOnDataset(job) && (
        <Link className="button" to={to.submit({ clone: job.job_id })}>
          Clone
        </Link>
      )}
      {ACTIONS.filter((action) => action.applies(job) && (maySubmit || action.endsRun)).map((action) => (
        <button
          key={action.label}
          type="button"
          className={action.danger ? "danger" : undefined}
          onClick={() => setAsked(action)}
        >
          {action.label}
        </button>
      ))}
      {asked && (
        <Dialog title={asked.title} onClose={close}>
          <Form
            confirm={asked.confirm}
            danger={asked.danger}
            submit={() => asked.run(job)}
            onCancel={close}
            onDone={asked === REMOVE ? () => navigate(to.runs(), { replace: true }) : close}
          >
            <p>{asked.effect(job)}</p>
          </Form>
        </Dialog>
      )}
    </div>
  );
}
