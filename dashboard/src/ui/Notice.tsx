import type { ReactNode } from "react";
import { messageOf } from "@/api/errors";
import type { Tone } from "@/model/statuses";
import styles from "./ui.module.css";

export function Notice({ tone = "warn", children }: { tone?: Tone; children: ReactNode }) {
  return (
    <div className={styles.notice} data-tone={tone}>
      {children}
    </div>
  );
}

/** An error message that screen readers announce. Nothing is rendered without an error. */
export function Problem({ error }: { error: unknown }) {
  return error ? (
    <div className={styles.notice} data-tone="bad" role="alert">
      {messageOf(error)}
    </div>
  ) : null;
}
