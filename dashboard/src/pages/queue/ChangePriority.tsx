import { http } from "@/api/client";
import { Action } from "@/ui/Dialog";
import { Field, textOf } from "@/ui/Form";

const MAX_PRIORITY = 1000;

interface Props {
  job: { job_id: string; name: string; project: string; priority: number };
  /** The job that is first in the same project's queue, if known. */
  first?: { job_id: string; name: string; priority: number };
}

export function ChangePriority({ job, first }: Props) {
  const { job_id, name, project, priority } = job;
  const rival = first && first.job_id !== job_id ? ` Its first job, ${first.name}, has ${first.priority}.` : "";
  return (
    <Action
      label="Change"
      ariaLabel={`Change the priority of ${name}`}
      title={`Priority of ${name}`}
      confirm="Change priority"
      submit={(values) =>
        http.POST("/api/jobs/{job_id}/priority", {
          params: { path: { job_id } },
          body: { priority: Number(textOf(values, "priority")) },
        })
      }
    >
      <Field label="Priority" hint={`The higher one goes first within project ${project}.${rival}`}>
        {(control) => (
          <input
            {...control}
            name="priority"
            type="number"
            min={-MAX_PRIORITY}
            max={MAX_PRIORITY}
            required
            defaultValue={priority}
          />
        )}
      </Field>
      <p className="small soft">
        If the project allows preemption by priority, running jobs with a lower one may have to make room.
      </p>
    </Action>
  );
}
