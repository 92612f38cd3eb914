import { Link } from "react-router";
import { api, type Schema } from "@/api/client";
import { every } from "@/api/queries";
import { to } from "@/model/addresses";
import { bytes, count } from "@/model/format";
import { Card, Empty } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { Page } from "@/ui/Page";
import { type Column, Table } from "@/ui/Table";
import { Choice } from "@/ui/Tabs";
import { Time } from "@/ui/Time";
import { useAddress } from "@/ui/useAddress";
import { Note } from "./Note";
import { Tasks } from "./Tasks";
import { matching, newestOf } from "./versions";

type Version = Schema["DatasetView"];

const MAX_ROWS = 500;
const VERSIONS = [
  ["", "Newest"],
  ["all", "All versions"],
] as const;

const COLUMNS: Column<Version>[] = [
  {
    heading: "Dataset",
    kind: "text",
    cell: (one) => (
      <>
        <Link to={to.dataset(one.reference, one.project)}>{one.reference}</Link>
        <Note>{one.url}</Note>
      </>
    ),
  },
  { heading: "Project", cell: (one) => one.project },
  { heading: "Format", cell: (one) => one.format },
  {
    heading: "Samples",
    kind: "number",
    cell: (one) => (
      <>
        {count(one.samples)}
        {one.skipped > 0 && <Note>{count(one.skipped)} left out</Note>}
      </>
    ),
  },
  { heading: "Files", kind: "number", cell: (one) => count(one.files) },
  { heading: "Size", kind: "number", cell: (one) => bytes(one.size_bytes) },
  { heading: "Registered", kind: "number", cell: (one) => <Time at={one.created_at} relative /> },
];

export default function DatasetsPage() {
  const [address] = useAddress();
  const project = address.get("project") || undefined;
  const query = api.useQuery("get", "/api/datasets", { params: { query: { project } } }, every());
  return (
    <Page title="Datasets" actions={project && <Link to="/datasets">All projects</Link>}>
      <Loaded query={query}>
        {({ datasets, tasks }) => (
          <>
            <Registered versions={datasets} project={project} />
            {tasks.length > 0 && <Tasks tasks={tasks} />}
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Registered({ versions, project }: { versions: Version[]; project: string | undefined }) {
  const [address, change] = useAddress();
  const which = address.get("versions") === "all" ? "all" : "";
  const search = address.get("q") ?? "";
  const chosen = matching(which ? versions : newestOf(versions), search);
  const controls = versions.length > 0 && (
    <>
      <input
        type="search"
        aria-label="Search datasets"
        placeholder="Search"
        value={search}
        onChange={(event) => change({ q: event.target.value }, { replace: true })}
      />
      <Choice label="Which versions" options={VERSIONS} value={which} onChange={(one) => change({ versions: one })} />
    </>
  );
  return (
    <Card title={project ? `Registered in ${project}` : "Registered"} controls={controls}>
      {chosen.length > 0 ? (
        <Table
          label="Datasets"
          columns={COLUMNS}
          rows={chosen.slice(0, MAX_ROWS)}
          keyOf={(one) => `${one.project}/${one.reference}`}
        />
      ) : versions.length > 0 ? (
        <Empty>No dataset has this in its name, project or URL.</Empty>
      ) : (
        <Empty>
          No datasets yet. Register one: <code>distroml dataset add wiki s3://bucket/wiki/</code>
        </Empty>
      )}
      {chosen.length > MAX_ROWS && (
        <Empty>
          These are the first {MAX_ROWS} of {count(chosen.length)}. Search to find the others.
        </Empty>
      )}
    </Card>
  );
}
