// The forms with which a cluster administrator manages projects.

import { type ComponentProps, useState } from "react";
import { http } from "@/api/client";
import { Action, Dialog } from "@/ui/Dialog";
import { Field, FieldPairs, Form, textOf } from "@/ui/Form";
import { LIMITS, PREEMPTIONS, type Project, patchOf, quotaTexts, settingsTexts, type Texts } from "./project";
import styles from "./projects.module.css";

const MAX_LIMIT = 1e9;

export function NewProject() {
  const texts = { ...quotaTexts(), description: "" };
  return (
    <Action
      label="New project"
      title="New project"
      confirm="Create project"
      primary
      submit={(values) =>
        http.POST("/api/projects", { body: { ...patchOf(texts, values), name: textOf(values, "name") } })
      }
    >
      <Input texts={texts} name="name" label="Name" hint="Lower-case letters, digits, '-' and '_'." required />
      <Input texts={texts} name="description" label="Description" maxLength={500} />
      <QuotaFields texts={texts} />
    </Action>
  );
}

export function EditProject({ project }: { project: Project }) {
  // The values when the dialog opened. The project is polled, and others' changes must not count as the user's edits.
  const [open, setOpen] = useState<{ part: "Quota" | "Settings"; texts: Texts } | null>(null);
  const close = () => setOpen(null);
  const { name } = project;
  const params = { path: { project: name } };
  return (
    <span className="row">
      <button
        type="button"
        aria-label={`Edit quota of ${name}`}
        onClick={() => setOpen({ part: "Quota", texts: quotaTexts(project.quota) })}
      >
        Edit quota
      </button>
      <button
        type="button"
        aria-label={`Settings of ${name}`}
        onClick={() => setOpen({ part: "Settings", texts: settingsTexts(project) })}
      >
        Settings
      </button>
      {name !== "default" && project.usage.jobs === 0 && (
        <Action
          label="Remove"
          ariaLabel={`Remove ${name}`}
          title={`Remove ${name}?`}
          confirm="Remove project"
          danger
          submit={() => http.DELETE("/api/projects/{project}", { params })}
        >
          <p>
            Its webhooks, registered datasets and usage history go with it. Tokens lose their roles in it, and those
            with no other role are revoked.
          </p>
        </Action>
      )}
      {open && (
        <Dialog title={`${open.part} of ${name}`} onClose={close}>
          <Form
            confirm="Save"
            submit={(values) => http.PATCH("/api/projects/{project}", { params, body: patchOf(open.texts, values) })}
            onDone={close}
            onCancel={close}
          >
            {open.part === "Quota" ? <QuotaFields texts={open.texts} /> : <SettingsFields texts={open.texts} />}
          </Form>
        </Dialog>
      )}
    </span>
  );
}

function QuotaFields({ texts }: { texts: Texts }) {
  return (
    <FieldPairs>
      {LIMITS.map(({ name, label, inGib }) => (
        <Input
          key={name}
          {...limit}
          texts={texts}
          name={name}
          label={inGib ? `${label} in GiB` : label}
          step={inGib ? "any" : 1}
        />
      ))}
    </FieldPairs>
  );
}

const limit = { type: "number", min: 0, max: MAX_LIMIT, step: "any", placeholder: "no limit" } as const;

function SettingsFields({ texts }: { texts: Texts }) {
  return (
    <>
      <Input texts={texts} name="description" label="Description" maxLength={500} />
      <FieldPairs>
        <Input
          texts={texts}
          name="weight"
          label="Weight"
          hint="Its share when projects compete for slots."
          type="number"
          min={1}
          max={10_000}
          required
        />
        <Input
          texts={texts}
          name="min_run_s"
          label="Minimum run"
          hint="Seconds before a job may be preempted."
          type="number"
          min={0}
          max={MAX_LIMIT}
          required
        />
      </FieldPairs>
      <fieldset className={styles.checks}>
        <legend>Preempt a running job</legend>
        {PREEMPTIONS.map(([name, label]) => (
          <label key={name}>
            <input type="checkbox" name={name} defaultChecked={texts[name] === "on"} /> {label}
          </label>
        ))}
      </fieldset>
      <FieldPairs>
        <Input {...limit} texts={texts} name="worker_cpus" label="CPUs of a worker" />
        <Input {...limit} texts={texts} name="worker_memory_bytes" label="Its memory in GiB" />
      </FieldPairs>
      <Field label="Stores" hint="One URL on each line. Members may keep checkpoints at or below these.">
        {(control) => (
          <textarea {...control} name="stores" className="mono" defaultValue={texts.stores} spellCheck={false} />
        )}
      </Field>
    </>
  );
}

type InputProps = ComponentProps<"input"> & { texts: Texts; name: string; label: string; hint?: string };

function Input({ texts, label, hint, ...input }: InputProps) {
  return (
    <Field label={label} hint={hint}>
      {(control) => <input {...control} {...input} defaultValue={texts[input.name]} autoComplete="off" />}
    </Field>
  );
}
