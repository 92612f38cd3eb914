import { type ReactNode, useState } from "react";
import { dataOf, http, type Schema } from "@/api/client";
import { ApiError } from "@/api/errors";
import { may, useCaller } from "@/session/caller";
import { Secret } from "@/session/Secret";
import { useProjects } from "@/session/useProjects";
import { Action } from "@/ui/Dialog";
import { Field, textOf } from "@/ui/Form";
import styles from "../admin.module.css";

const EVENTS: readonly Schema["Occasion"][] = ["job.completed", "job.failed", "job.cancelled", "job.recovered"];

/** The button and dialog that add a webhook. `chosen` preselects the project that the page shows, if any. */
export function NewWebhook({ chosen }: { chosen?: string }) {
  const projects = useProjects("submit");
  if (!projects.length) return null;

  async function submit(values: FormData) {
    const events = EVENTS.filter((event) => values.has(event));
    if (!events.length) throw new ApiError("Choose at least one event.");
    const [url, project, job] = [textOf(values, "url"), textOf(values, "project"), textOf(values, "job")];
    await http.POST("/api/webhooks", { body: { url, project, job_id: job || null, events } });
  }
  return (
    <Action label="Add webhook" title="New webhook" confirm="Add" primary submit={submit}>
      <Field label="URL" hint="Its host has to be allowed. The path may be a secret, so it is never shown again.">
        {(control) => <input {...control} name="url" type="url" placeholder="https://" autoComplete="off" required />}
      </Field>
      <InProject projects={projects} chosen={chosen}>
        {(isAdmin) => (
          <Field
            label="Job"
            hint={isAdmin ? "Its id, or empty for all jobs." : "Its id. Only admins add one for all jobs."}
          >
            {(control) => <input {...control} name="job" autoComplete="off" required={!isAdmin} />}
          </Field>
        )}
      </InProject>
      <fieldset className={styles.checks}>
        <legend>When a job</legend>
        {EVENTS.map((event) => (
          <label key={event}>
            <input type="checkbox" name={event} defaultChecked /> {event.replace("job.", "")}
          </label>
        ))}
      </fieldset>
    </Action>
  );
}

export function SigningSecret({ chosen }: { chosen?: string }) {
  const projects = useProjects("submit");
  const [shown, setShown] = useState<Schema["WebhookSecret"] | null>(null);
  if (!projects.length) return null;

  function submit(values: FormData) {
    const body = { project: textOf(values, "project"), rotate: values.has("rotate") };
    return dataOf(http.POST("/api/webhooks/secret", { body }));
  }
  return (
    <>
      <Action label="Signing secret" title="Signing secret" confirm="Show secret" submit={submit} onDone={setShown}>
        <p>
          A receiver needs it to check that a notification is from this cluster. The audit trail records that you asked.
        </p>
        <InProject projects={projects} chosen={chosen}>
          {(isAdmin) =>
            isAdmin && (
              <label>
                <input type="checkbox" name="rotate" /> Replace it. The old one signs too for another day.
              </label>
            )
          }
        </InProject>
      </Action>
      {shown && (
        <Secret
          title={`Signing secret of ${shown.project}`}
          secret={shown.secret}
          hint="For any library that follows Standard Webhooks."
          onClose={() => setShown(null)}
        />
      )}
    </>
  );
}

interface InProjectProps {
  projects: readonly string[];
  chosen?: string;
  children(isAdmin: boolean): ReactNode;
}

/** A project selector, followed by the fields that depend on the caller's role in that project. */
function InProject({ projects, chosen, children }: InProjectProps) {
  const [project, setProject] = useState(projects.find((name) => name === chosen) ?? projects[0] ?? "");
  const isAdmin = may(useCaller(), "admin", project);
  return (
    <>
      <Field label="Project">
        {(control) => (
          <select {...control} name="project" value={project} onChange={(event) => setProject(event.target.value)}>
            {projects.map((name) => (
              <option key={name}>{name}</option>
            ))}
          </select>
        )}
      </Field>
      {children(isAdmin)}
    </>
  );
}
