// The forms with which a cluster administrator manages pools.

import { useState } from "react";
import { http, type Schema } from "@/api/client";
import { Action, Dialog } from "@/ui/Dialog";
import { Field, FieldPairs, Form, textOf } from "@/ui/Form";
import { NUMBERS, patchOf, type Texts, textsOf } from "./settings";

const setPool = (pool: string, body: Schema["PoolPatch"]) =>
  http.PUT("/api/cluster/pools/{pool}", { params: { path: { pool } }, body });

export function NewPool({ taken }: { taken: readonly string[] }) {
  const texts = textsOf();
  function submit(values: FormData) {
    const name = textOf(values, "name");
    // A PUT with a taken name would update the existing pool, and replace its idle hosts.
    if (taken.includes(name)) throw new Error(`There is a pool '${name}' already. Edit it, or choose another name.`);
    return setPool(name, patchOf(texts, values));
  }
  return (
    <Action label="New pool" title="New pool" confirm="Create pool" primary submit={submit}>
      <Field label="Name" hint="Lower-case letters, digits and '-'.">
        {(control) => <input {...control} name="name" required pattern="[a-z][a-z0-9\-]*" autoComplete="off" />}
      </Field>
      <SettingsFields texts={texts} />
    </Action>
  );
}

export function PoolActions({ pool }: { pool: Schema["PoolView"] }) {
  // The values when the dialog opened. The pool is polled, and others' changes must not count as the user's edits.
  const [texts, setTexts] = useState<Texts | null>(null);
  const close = () => setTexts(null);
  const { name, removing } = pool;
  return (
    <span className="row">
      {pool.backing_off && !removing && (
        <Action
          label="Retry now"
          ariaLabel={`Retry now in ${name}`}
          title={`End the pause of ${name}?`}
          confirm="Retry"
          submit={() => setPool(name, {})}
        >
          <p>It forgets its failures, and asks the provider again for the hosts that it needs.</p>
        </Action>
      )}
      <button type="button" aria-label={`Edit ${name}`} onClick={() => setTexts(textsOf(pool.settings))}>
        Edit
      </button>
      {!removing && (
        <Action
          label="Remove"
          ariaLabel={`Remove ${name}`}
          title={`Remove ${name}?`}
          confirm="Remove pool"
          danger
          submit={() => http.DELETE("/api/cluster/pools/{pool}", { params: { path: { pool: name } } })}
        >
          <p>
            It starts no more hosts. Each of its hosts is terminated once it is idle and other nodes have its files.
          </p>
        </Action>
      )}
      {texts && (
        <Dialog title={`Settings of ${name}`} onClose={close}>
          <Form
            confirm="Save"
            submit={(values) => setPool(name, patchOf(texts, values))}
            onDone={close}
            onCancel={close}
          >
            <SettingsFields texts={texts} />
            <p className="small soft">
              A change of slots, GPUs or labels replaces idle hosts.
              {removing && " Saving also cancels the pool's removal."}
            </p>
          </Form>
        </Dialog>
      )}
    </span>
  );
}

function SettingsFields({ texts }: { texts: Texts }) {
  return (
    <>
      <FieldPairs>
        {NUMBERS.map(({ label, ...input }) => (
          <Field key={input.name} label={label}>
            {(control) => (
              <input
                {...control}
                type="number"
                required={Boolean(texts[input.name])}
                defaultValue={texts[input.name]}
                {...input}
              />
            )}
          </Field>
        ))}
      </FieldPairs>
      <Field label="GPU model" hint="Optional. As nvidia-smi names it.">
        {(control) => <input {...control} name="gpu_model" defaultValue={texts.gpu_model} />}
      </Field>
      <Field label="Labels" hint="Optional. Such as zone=west, disk=ssd.">
        {(control) => <input {...control} name="labels" defaultValue={texts.labels} />}
      </Field>
    </>
  );
}
