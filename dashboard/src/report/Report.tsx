import { Link, Navigate, NavLink, Route, Routes, useLocation, useParams } from "react-router";
import { Downloads } from "@/demo/Downloads";
import { isDone } from "@/model/statuses";
import { withZone, zoneAt } from "@/model/times";
import JobPage from "@/pages/job/JobPage";
import { RecordContext } from "@/pages/job/record";
import { type Caller, CallerContext } from "@/session/caller";
import { CrashBoundary } from "@/shell/CrashBoundary";
import icon from "@/shell/icon.svg";
import shell from "@/shell/shell.module.css";
import { Notice } from "@/ui/Notice";
import { Page } from "@/ui/Page";
import { addressOf, type Run } from "./contents";
import { Overview } from "./Overview";
import { Terminal } from "./Terminal";

/** The reader of a report has no role, so the page offers no change. */
const READER: Caller = { name: "reader", accounts: false, roles: {}, token_id: null, expires_at: null };
const MOST_LINKS = 12;

export function Report({ runs, licenses }: { runs: readonly Run[]; licenses: string }) {
  const { pathname } = useLocation();
  const last = runs.at(-1);
  const first = runs.length === 1 && last ? <Navigate to={addressOf(last)} replace /> : <Overview runs={runs} />;
  return (
    <CallerContext value={READER}>
      <header className={shell.header}>
        <div className={shell.bar}>
          <Link className={shell.brand} to="/">
            <img src={icon} alt="" width="24" height="24" /> DistroML report
          </Link>
          {runs.length > 1 && (
            <nav aria-label="Runs" className={shell.pages}>
              <NavLink to="/" end>
                All runs
              </NavLink>
              {runs.slice(-MOST_LINKS).map((run) => (
                <NavLink key={run.number} to={addressOf(run)}>
                  Run {run.number}
                </NavLink>
              ))}
            </nav>
          )}
        </div>
      </header>
      <main className={shell.main}>
        <CrashBoundary resetKey={pathname}>
          <Routes>
            <Route path="/jobs/:jobId/*" element={<RunPage runs={runs} />} />
            <Route path="/runs/:number" element={<RunPage runs={runs} />} />
            <Route path="*" element={first} />
          </Routes>
        </CrashBoundary>
      </main>
      <footer className={`small soft ${shell.footer}`}>
        {last && (
          <p>
            Recorded on {withZone(last.recorded_at)}. Times are in this browser's time zone, {zoneAt(last.recorded_at)}.
          </p>
        )}
        <details>
          <summary>Licences of the libraries in this file</summary>
          <pre>{licenses}</pre>
        </details>
      </footer>
      <Downloads />
    </CallerContext>
  );
}

function RunPage({ runs }: { runs: readonly Run[] }) {
  const { jobId, number } = useParams();
  const run = runs.findLast((one) => (jobId ? one.job_id === jobId : String(one.number) === number));
  if (!run) return <Navigate to="/" replace />;
  const terminal = <Terminal run={run} />;
  const remark = run.remark && <Notice>{run.remark}</Notice>;
  if (!run.job) {
    return (
      <Page title="The run ended before it had started its ranks">
        {remark}
        {terminal}
      </Page>
    );
  }
  const notice = !isDone(run.job) && (
    <Notice>
      {run.remark || "The job had not finished."} This page shows what was known on {withZone(run.recorded_at)}.
    </Notice>
  );
  return (
    <RecordContext
      value={{
        notice: notice || remark,
        terminal,
        recordedAt: run.recorded_at,
        hasEnded: run.has_ended,
        specification: run.specification,
      }}
    >
      <JobPage />
    </RecordContext>
  );
}
