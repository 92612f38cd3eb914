// Chooses the ranks that get their own chart line when several ranks report metrics.

import { Swatch } from "@/charts/Swatch";
import { IS_REPORT } from "@/model/setting";
import type { Job } from "../job";
import styles from "./charts.module.css";

/** The most ranks charted at once: the API's limit, and about as many lines as can be told apart. */
const RANKS_AT_ONCE = 32;
export const NO_RANKS: readonly number[] = [];

/**
 * Return the ranks that can be charted separately.
 * An adapter job has none: its other ranks only resend what a lost rank 0 had not sent. Nor has a report.
 */
export const separateRanks = (job: Job, ranks: readonly number[] | null | undefined) =>
  !IS_REPORT && job.spec.script && ranks && ranks.length > 1 ? ranks : NO_RANKS;

export const ranksFrom = (ranks: readonly number[], first: number) =>
  ranks.filter((rank) => rank >= first).slice(0, RANKS_AT_ONCE);

/** Return a sentence that says which ranks' values the charts show, or "" for a job with one rank. */
export function whoReports(job: Job, ranks: readonly number[], shown: readonly number[]): string {
  if (shown.length) return "Ranks other than 0 have only what they pass to distroml.log.";
  if ((job.spec.resources?.workers ?? 1) === 1 && !ranks.length) return "";
  if (ranks.length || IS_REPORT) return "Each step has the value of the lowest rank that reported it.";
  return job.spec.script
    ? "One rank reports these metrics; others get lines of their own by calling distroml.log."
    : "Rank 0 reports these metrics for all ranks.";
}

interface ChoiceProps {
  ranks: readonly number[];
  first: number | undefined;
  onChange(first: string): void;
}

export function RankChoice({ ranks, first, onChange }: ChoiceProps) {
  const pages = ranks.filter((rank, i) => i % RANKS_AT_ONCE === 0 || rank === first);
  return (
    <select aria-label="Ranks" value={first ?? ""} onChange={(event) => onChange(event.target.value)}>
      <option value="">Lowest rank</option>
      {pages.map((rank) => (
        <option key={rank} value={rank}>
          {pages.length === 1 ? "Each rank" : `Ranks ${rank} to ${ranksFrom(ranks, rank).at(-1)}`}
        </option>
      ))}
    </select>
  );
}

interface LegendProps {
  ranks: readonly number[];
  highlighted: number | null;
  onHighlight(rank: number | null): void;
}

export function RankLegend({ ranks, highlighted, onHighlight }: LegendProps) {
  return (
    <fieldset className={styles.ranks} aria-label="Highlight a rank">
      {ranks.map((rank, i) => (
        <button
          key={rank}
          type="button"
          aria-pressed={rank === highlighted}
          onClick={() => onHighlight(rank === highlighted ? null : rank)}
        >
          <Swatch colour={i} /> rank {rank}
        </button>
      ))}
    </fieldset>
  );
}
