import { Link } from "react-router";
import { api } from "@/api/client";
import { to } from "@/model/addresses";
import { standing } from "@/model/statuses";
import { Card, Empty } from "@/ui/Card";
import { textOf } from "@/ui/Form";
import { Loaded } from "@/ui/Loaded";
import { Status } from "@/ui/Status";
import { Table } from "@/ui/Table";
import { Time } from "@/ui/Time";
import { useAddress } from "@/ui/useAddress";

const LIMIT = 25;

/** A searchable table of jobs that were evicted at the cluster's job limit but still have their results. */
export function EvictedJobs() {
  const [address, change] = useAddress();
  const search = address.get("name") ?? "";
  const name = search ? `*${search}*` : undefined;
  const query = api.useQuery("get", "/api/jobs", { params: { query: { evicted: true, name, limit: LIMIT } } });
  const controls = (
    <form className="row" action={(values) => change({ name: textOf(values, "name") })}>
      <input
        key={search}
        type="search"
        name="name"
        aria-label="Name of an evicted job"
        placeholder="Name"
        defaultValue={search}
      />
      <button type="submit">Search</button>
    </form>
  );
  return (
    <Card title="Evicted jobs" controls={controls}>
      <Loaded query={query}>
        {({ jobs, next_cursor: more }) =>
          jobs.length ? (
            <>
              <Table
                label="Evicted jobs"
                rows={jobs}
                keyOf={(job) => job.job_id}
                columns={[
                  { heading: "Name", kind: "text", cell: (job) => <Link to={to.job(job.job_id)}>{job.name}</Link> },
                  { heading: "Project", cell: (job) => job.project },
                  { heading: "Status", cell: (job) => <Status status={standing(job)} /> },
                  { heading: "Ended", cell: (job) => <Time at={job.finished_at} /> },
                ]}
              />
              {more && <p className="pad small soft">There are more. Search for one by its name.</p>}
            </>
          ) : (
            <Empty>
              {search
                ? "No evicted job has such a name."
                : "There are none. At the cluster's limit of jobs, the oldest ended ones move here with their results."}
            </Empty>
          )
        }
      </Loaded>
    </Card>
  );
}
