import { capital } from "@/model/format";
import { IS_REPORT, inUsersWords, isLaunched } from "@/model/setting";
import { isDone } from "@/model/statuses";
import { Card, Empty } from "@/ui/Card";
import type { TabProps } from "../job";
import { StackDump } from "./StackDump";
import { StepTimes } from "./StepTimes";
import { WorkerTable } from "./WorkerTable";

export default function WorkersTab({ job }: TabProps) {
  if (!job.workers.length) {
    const noun = isLaunched(job) ? "ranks" : "workers";
    return (
      <Card title={capital(noun)}>
        <Empty>
          {isDone(job)
            ? `The run is over; its ${noun} have ended. The story shows where they ran.`
            : `No ${noun} are assigned: ${inUsersWords(job, job.reason)}`}
        </Empty>
      </Card>
    );
  }
  return (
    <div className="stack">
      <StepTimes job={job} />
      <WorkerTable job={job} />
      {!IS_REPORT && <StackDump job={job} />}
    </div>
  );
}
