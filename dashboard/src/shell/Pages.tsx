// Which page an address shows. Each is loaded when it is first needed.

import { Link, Route, Routes } from "react-router";
import { onDemand } from "@/ui/onDemand";
import { Page } from "@/ui/Page";

const Overview = onDemand(() => import("@/pages/overview/OverviewPage"));
const Runs = onDemand(() => import("@/pages/runs/RunsPage"));
const Job = onDemand(() => import("@/pages/job/JobPage"));
const Compare = onDemand(() => import("@/pages/compare/ComparePage"));
const Submit = onDemand(() => import("@/pages/submit/SubmitPage"));
const Queue = onDemand(() => import("@/pages/queue/QueuePage"));
const Nodes = onDemand(() => import("@/pages/nodes/NodesPage"));
const Node = onDemand(() => import("@/pages/nodes/NodePage"));
const Datasets = onDemand(() => import("@/pages/datasets/DatasetsPage"));
const Dataset = onDemand(() => import("@/pages/datasets/DatasetPage"));
const Projects = onDemand(() => import("@/pages/projects/ProjectsPage"));
const Admin = onDemand(() => import("@/pages/admin/AdminPage"));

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
