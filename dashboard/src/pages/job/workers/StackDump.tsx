import { useMutation } from "@tanstack/react-query";
import { dataOf, http } from "@/api/client";
import { ofJob } from "@/api/jobs";
import { hostOf, isLaunched } from "@/model/setting";
import { Card, Empty } from "@/ui/Card";
import { Problem } from "@/ui/Notice";
import { Time } from "@/ui/Time";
import type { TabProps } from "../job";
import { Evidence } from "../story/Verdict";
import { StackList } from "./StackList";

/** A card that dumps all ranks' stacks. Dumps run only on request, since they briefly interrupt every rank. */
export function StackDump({ job }: TabProps) {
  const dump = useMutation({ mutationFn: () => dataOf(http.GET("/api/jobs/{job_id}/stacks", ofJob(job))) });
  const button = (
    <button type="button" onClick={() => dump.isPending || dump.mutate()}>
      Dump stacks
    </button>
  );
  return (
    <Card title="Stacks" controls={button}>
      <Problem error={dump.error} />
      <div aria-busy={dump.isPending}>
        {dump.data && (
          <div className="stack tight pad">
            <p className="small soft">
              {!isLaunched(job) && `Generation ${dump.data.generation}, `}
              <Time at={dump.data.taken_at} />. Equal stacks are shown once, the rarest first.
            </p>
            <Evidence lines={dump.data.if_stalled?.evidence} />
            <StackList stacks={dump.data} nodes={dump.data.nodes.map((node) => hostOf(job, node))} />
          </div>
        )}
        {dump.isIdle && <Empty>A dump shows where each rank is in its Python code. Training goes on.</Empty>}
        {dump.isPending && <Empty>Asking all ranks…</Empty>}
      </div>
    </Card>
  );
}
