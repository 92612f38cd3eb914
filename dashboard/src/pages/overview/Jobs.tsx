import { Link } from "react-router";
import { api } from "@/api/client";
import { to } from "@/model/addresses";
import { RunList } from "@/pages/runs/RunList";
import { LABELS } from "@/pages/runs/view";
import { Card, Empty } from "@/ui/Card";
import { useAddress } from "@/ui/useAddress";

const ENDED_COLUMNS = ["status", "step", "loss", LABELS, "project", "restarts", "duration_s", "finished_at"];

/** The lists of active and recent jobs. `?project=` limits them to one project. */
export function Jobs() {
  const [address] = useAddress();
  const project = address.get("project") || undefined;
  const counts = api.useQuery("get", "/api/cluster/resources", {}).data?.jobs; // <Figures> keeps this current
  if (!project && counts && !Object.values(counts).some(Boolean)) {
    return (
      <Card title="Jobs">
        <Empty>
          No jobs yet. Submit one: <code>distroml submit -- python train.py</code>
        </Empty>
      </Card>
    );
  }
  const whose = project ? ` of ${project}` : "";
  const [active, recent] = [`Active jobs${whose}`, `Recent jobs${whose}`];
  return (
    <>
      <Card
        title={active}
        controls={
          <>
            {project && <Link to="/">All projects</Link>}
            <Link to={to.runs({ project, status: "active" })}>All active jobs</Link>
          </>
        }
      >
        {/* Started jobs come first, so that a long queue does not hide them. */}
        <RunList label={active} query={{ project, active: true, sort: "-started_at" }} empty="No job runs or waits." />
      </Card>
      <Card title={recent} controls={<Link to={to.runs({ project })}>Search and compare</Link>}>
        <RunList
          label={recent}
          query={{ project, active: false, sort: "-finished_at" }}
          columns={ENDED_COLUMNS}
          empty="No job has ended yet."
        />
      </Card>
    </>
  );
}
