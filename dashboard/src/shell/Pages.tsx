// Which page an address shows. Each is loaded when it is first needed.

import { lazy } from "react";
import { Link, Route, Routes } from "react-router";
import { Page } from "@/ui/Page";

const Overview = lazy(() => import("@/pages/overview/OverviewPage"));
const Runs = lazy(() => import("@/pages/runs/RunsPage"));
const Job = lazy(() => import("@/pages/job/JobPage"));
const Compare = lazy(() => import("@/pages/compare/ComparePage"));
const Submit = lazy(() => import("@/pages/submit/SubmitPage"));
const Queue = lazy(() => import("@/pages/queue/QueuePage"));
const Nodes = lazy(() => import("@/pages/nodes/NodesPage"));
const Node = lazy(() => import("@/pages/nodes/NodePage"));
const Datasets = lazy(() => import("@/pages/datasets/DatasetsPage"));
const Dataset = lazy(() => import("@/pages/datasets/DatasetPage"));
const Projects = lazy(() => import("@/pages/projects/ProjectsPage"));
const Admin = lazy(() => import("@/pages/admin/AdminPage"));

export function Pages() {
  return (
    <Routes>
      <Route index element={<Overview />} />
      <Route path="runs" element={<Runs />} />
      <Route path="jobs/:jobId/*" element={<Job />} />
      <Route path="compare" element={<Compare />} />
      <Route path="submit" element={<Submit />} />
      <Route path="queue" element={<Queue />} />
      <Route path="nodes" element={<Nodes />} />
      <Route path="nodes/:name" element={<Node />} />
      <Route path="datasets" element={<Datasets />} />
      <Route path="datasets/:reference" element={<Dataset />} />
      <Route path="projects" element={<Projects />} />
      <Route path="admin/*" element={<Admin />} />
      <Route path="*" element={<NoSuchPage />} />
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
