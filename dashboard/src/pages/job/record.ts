import { createContext, type ReactNode } from "react";

/** What a report adds to a job's page. */
export interface Record {
  recordedAt: string;
  hasEnded: boolean;
  /** A notice on how the run ended, if the job does not show it. */
  notice: ReactNode;
  specification: string;
  terminal: ReactNode;
}

export const RecordContext = createContext<Record | null>(null);
