import type { ReactNode } from "react";
import { type Tone, toneOf } from "@/model/statuses";
import styles from "./ui.module.css";

export function Pill({ tone = "idle", children }: { tone?: Tone; children: ReactNode }) {
  return (
    <span className={styles.pill} data-tone={tone}>
      {children}
    </span>
  );
}

/** A coloured badge with the status of a job or a node. */
export function Status({ status }: { status: string }) {
  return <Pill tone={toneOf(status)}>{status.toLowerCase()}</Pill>;
}

/** A progress bar for a `value` from 0 to 1. */
export function Progress({ value, label, tone = "go" }: { value: number; label: string; tone?: Tone }) {
  return <progress className={styles.progress} data-tone={tone} value={value} aria-label={label} />;
}

/** The tags of a job, or the labels of a node. */
export function Tags({ tags }: { tags: Record<string, string> | undefined }) {
  const texts = Object.entries(tags ?? {}).map(([name, value]) => (value ? `${name}=${value}` : name));
  return (
    texts.length > 0 && (
      <span className={styles.tags}>
        {texts.map((text) => (
          <span key={text} title={text}>
            {text}
          </span>
        ))}
      </span>
    )
  );
}
