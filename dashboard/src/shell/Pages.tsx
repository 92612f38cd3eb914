// The routes. Each page's code is loaded when it is first needed.

import { Link, matchPath, Route, Routes } from "react-router";
import { onDemand } from "@/ui/onDemand";
import { Page } from "@/ui/Page";
import { OnlyJob } from "./OnlyJob";

const PAGES = [
  ["/", onDemand(() => import("@/pages/overview/OverviewPage"))],
  ["/runs", onDemand(() => import("@/pages/runs/RunsPage"))],
  ["/jobs/:jobId/*", onDemand(() => import("@/pages/job/JobPage"))],
  ["/compare", onDemand(() => import("@/pages/compare/ComparePage"))],
  ["/submit", onDemand(() => import("@/pages/submit/SubmitPage"))],
  ["/queue", onDemand(() => import("@/pages/queue/QueuePage"))],
  ["/nodes", onDemand(() => import("@/pages/nodes/NodesPage"))],
  ["/nodes/:name", onDemand(() => import("@/pages/nodes/NodePage"))],
  ["/pools", onDemand(() => import("@/pages/pools/PoolsPage"))],
  ["/datasets", onDemand(() => import("@/pages/datasets/DatasetsPage"))],
  ["/datasets/:reference", onDemand(() => import("@/pages/datasets/DatasetPage"))],
  ["/projects", onDemand(() => import("@/pages/projects/ProjectsPage"))],
  ["/admin/*", onDemand(() => import("@/pages/admin/AdminPage"))],
] as const;

export const preloadPage = (pathname: string) => PAGES.find(([path]) => matchPath(path, pathname))?.[1].preload();

/** The page for the current address. The private node of a `distroml-run` has only that of its job. */
export function Pages({ isPrivate }: { isPrivate: boolean }) {
  return (
    <Routes>
      {PAGES.filter(([path]) => !isPrivate || path.startsWith("/jobs/")).map(([path, Shown]) => (
        <Route key={path} path={path} element={<Shown />} />
      ))}
      <Route path="*" element={isPrivate ? <OnlyJob /> : <NoSuchPage />} />
    </Routes>
  );
}

function NoSuchPage() {
  return (
    <Page title="There is no such page">
      <p>
        Check the address, or go to the <Link to="/">overview</Link>.
      </p>
    </Page>
  );
}
