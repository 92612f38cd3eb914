// The controls that choose among runs.

import { useEffect, useEffectEvent, useState } from "react";
import { api } from "@/api/client";
import { useCaller } from "@/session/caller";
import { Choice } from "@/ui/Tabs";
import { FilterInput, type FilterProps } from "./FilterInput";
import styles from "./runs.module.css";
import { useView } from "./useView";

const TYPING_MS = 250;
const STATUSES: readonly (readonly [string, string])[] = [
  ["", "All"],
  ["active", "Active"],
  ["finished", "Finished"],
  ["failed", "Failed"],
];

export function Filters(filter: Omit<FilterProps, "value" | "onChange">) {
  const { view, show } = useView();
  return (
    <search className={styles.filters}>
      <SearchInput value={view.search} onChange={(search) => show({ search }, { replace: true })} />
      <FilterInput {...filter} value={view.filter} onChange={(text) => show({ filter: text })} />
    </search>
  );
}

function SearchInput({ value, onChange }: { value: string; onChange(value: string): void }) {
  /** What was typed and is not in the address yet. */
  const [draft, setDraft] = useState<string | null>(null);
  const apply = useEffectEvent((text: string) => {
    onChange(text);
    setDraft(null);
  });
  useEffect(() => {
    if (draft === null) return;
    const timer = setTimeout(apply, TYPING_MS, draft);
    return () => clearTimeout(timer);
  }, [draft]);
  return (
    <input
      type="search"
      aria-label="Search"
      placeholder="Search names, ids, tags, notes"
      maxLength={200}
      value={draft ?? value}
      onChange={({ target }) => setDraft(target.value)}
    />
  );
}

export function Scope() {
  const { accounts } = useCaller();
  const { view, show } = useView();
  const known = api.useQuery("get", "/api/projects").data?.projects.map(({ name }) => name) ?? [];
  const projects = [...new Set([...known, view.project])].filter(Boolean);
  const isListed = STATUSES.some(([status]) => status === view.status);
  return (
    <>
      {(projects.length > 1 || view.project) && (
        <select aria-label="Project" value={view.project} onChange={({ target }) => show({ project: target.value })}>
          <option value="">All projects</option>
          {projects.map((name) => (
            <option key={name}>{name}</option>
          ))}
        </select>
      )}
      <Choice
        label="Status"
        options={isListed ? STATUSES : [...STATUSES, [view.status, view.status]]}
        value={view.status}
        onChange={(status) => show({ status })}
      />
      {accounts && (
        <label className={styles.check}>
          <input
            type="checkbox"
            checked={view.mine}
            onChange={({ target }) => show({ mine: target.checked ? 1 : null })}
          />
          Mine
        </label>
      )}
      {view.group && (
        <button type="button" className={styles.chip} title="Show all groups" onClick={() => show({ group: null })}>
          Group: {view.group} <span aria-hidden="true">×</span>
        </button>
      )}
    </>
  );
}
