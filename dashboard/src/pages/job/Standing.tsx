import { IS_REPORT } from "@/model/setting";
import { isDone, standing } from "@/model/statuses";
import { Pill, Status } from "@/ui/Status";
import type { TabProps } from "./job";

/** A job's status. In a report, that of an unfinished job is only the last one known. */
export function Standing({ job }: TabProps) {
  if (IS_REPORT && !isDone(job)) return <Pill tone="idle">last seen {job.status.toLowerCase()}</Pill>;
  return <Status status={standing(job)} />;
}
