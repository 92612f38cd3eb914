import { Link } from "react-router";
import { capital, count, duration, joined, plural } from "@/model/format";
import { inUsersWords } from "@/model/setting";
import { dateAndTime } from "@/model/times";
import { Standing } from "@/pages/job/Standing";
import { Headlines } from "@/pages/job/story/Verdict";
import { Card } from "@/ui/Card";
import { Page } from "@/ui/Page";
import { addressOf, type Run } from "./contents";

/** The story of the runs that continued one state, newest first. */
export function Overview({ runs }: { runs: readonly Run[] }) {
  const name = runs.findLast(({ job }) => job)?.job?.name ?? "Report";
  return (
    <Page title={name} badge={<span className="soft">{plural(runs.length, "run")} that continued one state</span>}>
      {runs.toReversed().map((run) => (
        <RunCard key={run.number} run={run} />
      ))}
    </Page>
  );
}

function RunCard({ run }: { run: Run }) {
  const { job, number, remark, incidents } = run;
  const hasVerdict = job?.status === "FAILED" && incidents.some(({ verdict }) => verdict);
  const ending = remark || (job && !hasVerdict && capital(inUsersWords(job, job.reason)));
  const controls = (
    <>
      {job && <Standing job={job} hasEnded={run.has_ended} />}
      <Link to={addressOf(run)}>Open run {number}</Link>
    </>
  );
  return (
    <Card title={`Run ${number}`} controls={controls}>
      <div className="stack tight pad">
        <p className="soft">{factsOf(run)}</p>
        {ending && <p>{ending}</p>}
        {job && <Headlines job={job} incidents={incidents} />}
      </div>
    </Card>
  );
}

function factsOf({ job, recorded_at, from_step }: Run): string {
  if (!job) return joined(dateAndTime(recorded_at), "it started no ranks");
  return joined(
    dateAndTime(job.created_at),
    duration((Date.parse(job.finished_at ?? recorded_at) - Date.parse(job.created_at)) / 1000),
    from_step !== null && `continued from step ${count(from_step)}`,
    job.step > 0 ? `reached step ${count(job.step)}` : "no step was seen",
    plural(job.world_size, "rank"),
    job.restarts > 0 && plural(job.restarts, "restart"),
  );
}
