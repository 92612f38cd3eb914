import { useId } from "react";
import { useProjects } from "@/session/useProjects";
import { Field } from "@/ui/Form";
import { useAddress } from "@/ui/useAddress";
import { useTyping } from "@/ui/useTyping";
import styles from "../admin.module.css";
import type { AuditRecord } from "./records";

/** The filters of the audit trail. Text inputs suggest values from `records`, the records in view. */
export function AuditFilters({ records }: { records: readonly AuditRecord[] }) {
  const [address, change] = useAddress();
  const project = address.get("project") ?? "";
  const projects = new Set([...useProjects("admin"), project].filter(Boolean)); // `project` may have been removed
  const bound = (name: string) => ({
    value: address.get(name) ?? "",
    onChange: (event: { target: { value: string } }) => change({ [name]: event.target.value, cursor: null }),
  });
  return (
    <search className={`pad ${styles.filters}`}>
      <TextFilter name="who" label="Who" placeholder="name or token id" offers={records.map((one) => one.who)} />
      <TextFilter
        name="action"
        label="Action"
        placeholder="such as submit-job"
        offers={records.map((one) => one.action)}
      />
      <Field label="Project">
        {(control) => (
          <select {...control} {...bound("project")}>
            <option value="">any</option>
            {[...projects].map((name) => (
              <option key={name}>{name}</option>
            ))}
          </select>
        )}
      </Field>
      <TextFilter name="target" label="Target" placeholder="id or name" offers={records.map((one) => one.target)} />
      <Field label="Outcome">
        {(control) => (
          <select {...control} {...bound("outcome")}>
            <option value="">any</option>
            <option>ok</option>
            <option>refused</option>
          </select>
        )}
      </Field>
      <Field label="Since">
        {(control) => <input {...control} {...bound("since")} type="date" max="9999-01-01" />}
      </Field>
    </search>
  );
}

function TextFilter(props: { name: string; label: string; placeholder: string; offers: readonly string[] }) {
  const { name, label, placeholder, offers } = props;
  const [address, change] = useAddress();
  const { typed, setTyped } = useTyping((text) => change({ [name]: text, cursor: null }, { replace: true }));
  const list = useId();
  return (
    <Field label={label}>
      {(control) => (
        <>
          <input
            {...control}
            list={list}
            maxLength={200}
            placeholder={placeholder}
            value={typed ?? address.get(name) ?? ""}
            onChange={(event) => setTyped(event.target.value)}
          />
          <datalist id={list}>
            {[...new Set(offers)].sort().map((offer) => (
              <option key={offer} value={offer} />
            ))}
          </datalist>
        </>
      )}
    </Field>
  );
}
