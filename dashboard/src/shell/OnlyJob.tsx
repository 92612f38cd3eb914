import { Navigate } from "react-router";
import { api } from "@/api/client";
import { every } from "@/api/queries";
import { to } from "@/model/addresses";
import { Empty } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";

/** A redirect to the job of a private node of `distroml-run`. */
export function OnlyJob() {
  const query = api.useQuery("get", "/api/jobs", { params: { query: { limit: 1 } } }, { ...every(), gcTime: 0 });
  return (
    <Loaded query={query}>
      {({ jobs: [job] }) => (job ? <Navigate to={to.job(job.job_id)} replace /> : <Empty>The run is starting.</Empty>)}
    </Loaded>
  );
}
