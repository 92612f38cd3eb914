import type { TabProps } from "../job";

/** The main curve of a job, for its story. */
export function LeadChart(_: TabProps) {
  return null;
}
