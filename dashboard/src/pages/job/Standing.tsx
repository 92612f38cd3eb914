import { IS_REPORT } from "@/model/setting";
import { isDone, standing } from "@/model/statuses";
import { Pill, Status } from "@/ui/Status";
import type { TabProps } from "./job";

/** A job's status. In a report, that of an unfinished job is only the last one known, unless its run has ended. */
export function Standing({ job, hasEnded }: TabProps & { hasEnded?: boolean }) {
  if (IS_REPORT && !isDone(job))
    return <Pill tone="idle">{hasEnded ? "ended" : `last seen ${job.status.toLowerCase()}`}</Pill>;
  return <Status status={standing(job)} />;
}
