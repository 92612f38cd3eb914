import type { Ref } from "react";
import { Action } from "@/ui/Dialog";
import { Field, textOf } from "@/ui/Form";
import { Choice } from "@/ui/Tabs";
import { useAddress } from "@/ui/useAddress";
import type { Job } from "../job";
import type { Direction } from "./excerpt";
import styles from "./logs.module.css";
import { downloadAddress } from "./reading";
import { SearchField } from "./SearchField";
import { NOWHERE, shown, type View } from "./view";

interface Props {
  job: Job;
  view: View;
  searchRef: Ref<HTMLInputElement>;
  /** The timestamp of the selected line, or else of the last loaded line. */
  time?: string;
  onStep(direction: Direction): void;
}

export function Toolbar({ job, view, searchRef, time, onStep }: Props) {
  const [, change] = useAddress();
  const { text, matchCase } = view.search;
  const ranks = new Set([...Array(job.spec.resources?.workers ?? 1).keys(), view.rank ?? 0]);
  return (
    <div className={`row ${styles.toolbar}`}>
      <SearchField
        ref={searchRef}
        text={text}
        // Clearing the search keeps the line that was found in view.
        onSearch={(q) => change({ q, context: null, ...(q && NOWHERE) }, { replace: Boolean(q && text) })}
        onStep={onStep}
      />
      <button
        type="button"
        aria-label="Aa, match case"
        title="Match case"
        aria-pressed={matchCase}
        onClick={() => change({ case: matchCase ? null : 1 }, { replace: true })}
      >
        Aa
      </button>
      {text && (
        <>
          <button type="button" aria-label="Older match" title="Older match (Enter)" onClick={() => onStep("backward")}>
            ↑
          </button>
          <button
            type="button"
            aria-label="Newer match"
            title="Newer match (Shift+Enter)"
            onClick={() => onStep("forward")}
          >
            ↓
          </button>
          <Choice
            label="Lines to show"
            options={[
              ["matches", "Only matches"],
              ["context", "All lines"],
            ]}
            value={view.inContext ? "context" : "matches"}
            onChange={(value) => change({ context: value === "context" ? 1 : null })}
          />
        </>
      )}
      <span className="grow" />
      {ranks.size > 1 && (
        <select aria-label="Rank" value={view.rank ?? ""} onChange={(event) => change({ rank: event.target.value })}>
          <option value="">All ranks</option>
          {[...ranks].map((rank) => (
            <option key={rank} value={rank}>
              Rank {rank}
            </option>
          ))}
        </select>
      )}
      <Action
        label="Go to time"
        title="Go to a time"
        confirm="Go"
        submit={async (values) => change({ ...NOWHERE, at: new Date(textOf(values, "at")).toISOString() })}
      >
        <Field label="Time" hint="In this computer's time zone. The log opens at the first line from then on.">
          {(control) => (
            <input {...control} name="at" type="datetime-local" step={1} required defaultValue={local(time)} />
          )}
        </Field>
      </Action>
      <button
        type="button"
        aria-pressed={view.wraps}
        onClick={() => change({ nowrap: view.wraps ? 1 : null }, { replace: true })}
      >
        Wrap
      </button>
      <a className="button" href={downloadAddress(job.job_id, shown(view))} download>
        {shown(view).text ? "Download matches" : "Download"}
      </a>
    </div>
  );
}

/** Format a time, by default now, as the value of a `datetime-local` input. */
function local(time: string | undefined): string {
  const date = time ? new Date(time) : new Date();
  return new Date(date.getTime() - date.getTimezoneOffset() * 60_000).toISOString().slice(0, 19);
}
