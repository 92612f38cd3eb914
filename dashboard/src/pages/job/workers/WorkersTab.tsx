import { isDone } from "@/model/statuses";
import { Card, Empty } from "@/ui/Card";
import type { TabProps } from "../job";
import { StackDump } from "./StackDump";
import { StepTimes } from "./StepTimes";
import { WorkerTable } from "./WorkerTable";

export default function WorkersTab({ job }: TabProps) {
  if (!job.workers.length) {
    return (
      <Card title="Workers">
        <Empty>
          {isDone(job)
            ? "The run is over; its workers have ended. The story shows where they ran."
            : `No workers are assigned: ${job.reason}`}
        </Empty>
      </Card>
    );
  }
  return (
    <div className="stack">
      <StepTimes job={job} />
      <WorkerTable job={job} />
      <StackDump job={job} />
    </div>
  );
}
