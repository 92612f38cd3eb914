// The controls that search and filter the table of runs.

import { useCaller } from "@/session/caller";
import { useProjects } from "@/session/useProjects";
import { Choice } from "@/ui/Tabs";
import { useTyping } from "@/ui/useTyping";
import { FilterInput, type FilterProps } from "./FilterInput";
import styles from "./runs.module.css";
import { useView } from "./useView";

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
  const { typed, setTyped } = useTyping(onChange);
  return (
    <input
      type="search"
      aria-label="Search"
      placeholder="Search names, ids, tags, notes"
      maxLength={200}
      value={typed ?? value}
      onChange={({ target }) => setTyped(target.value)}
    />
  );
}

export function Scope() {
  const { accounts } = useCaller();
  const { view, show } = useView();
  const known = useProjects("read");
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
