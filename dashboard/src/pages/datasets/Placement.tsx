// Shows which host has which files of a dataset, for the cluster or for the job named in the URL.

import { Link } from "react-router";
import { api, type Schema } from "@/api/client";
import { every } from "@/api/queries";
import { to } from "@/model/addresses";
import { bytes, count } from "@/model/format";
import { Card, Empty } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { Table } from "@/ui/Table";
import { useAddress } from "@/ui/useAddress";
import { type Dataset, ofDataset } from "./dataset";
import styles from "./datasets.module.css";

const PATH = "/api/datasets/{name}/placement";
const PLACEMENT_MS = 10_000;
const HOST_FILES = 100;

export function Placement({ dataset }: { dataset: Dataset }) {
  const [address, change] = useAddress();
  const job = address.get("job") || undefined;
  const host = address.get("host");
  const query = api.useQuery("get", PATH, ofDataset(dataset, { job }), every(PLACEMENT_MS));
  const toggle = ({ node }: Schema["HostShare"]) => (
    <button
      type="button"
      className="small"
      aria-label={`Files of ${node}`}
      aria-pressed={node === host}
      onClick={() => change({ host: node === host ? null : node }, { replace: true })}
    >
      Files
    </button>
  );
  return (
    <Card title="Placement" controls={job && <Link to={to.job(encodeURIComponent(job))}>in {job}</Link>}>
      <Loaded query={query}>
        {({ hosts }) =>
          hosts.length === 0 ? (
            <Empty>No host runs workers now.</Empty>
          ) : (
            <>
              <div className={styles.long}>
                <Table
                  label="Hosts"
                  columns={[
                    { heading: "Host", kind: "text", cell: (one) => one.node },
                    job !== undefined && { heading: "Logical shards", cell: (one) => one.shards.join(", ") },
                    { heading: "Files", kind: "number", cell: (one) => count(one.files) },
                    { heading: "Size", kind: "number", cell: (one) => bytes(one.size_bytes) },
                    { heading: "List", unseen: true, kind: "number", cell: toggle },
                  ]}
                  rows={hosts}
                  keyOf={(one) => one.node}
                />
              </div>
              {host && hosts.some(({ node }) => node === host) && <HostFiles dataset={dataset} job={job} host={host} />}
            </>
          )
        }
      </Loaded>
    </Card>
  );
}

function HostFiles({ dataset, job, host }: { dataset: Dataset; job: string | undefined; host: string }) {
  const query = api.useQuery("get", PATH, ofDataset(dataset, { job, host, n: HOST_FILES }), every(PLACEMENT_MS));
  return (
    <div className={styles.hostFiles}>
      <Loaded query={query}>
        {({ files, next_at: next }) =>
          files.length === 0 ? (
            <Empty>{host} has none of its files.</Empty>
          ) : (
            <>
              <Table
                label={`Files of ${host}`}
                columns={[
                  { heading: `File on ${host}`, kind: "text", cell: (file) => <code>{file.name}</code> },
                  { heading: "Samples", kind: "number", cell: (file) => count(file.samples) },
                  { heading: "Size", kind: "number", cell: (file) => bytes(file.size_bytes) },
                ]}
                rows={files}
                keyOf={(file) => file.number}
              />
              {next !== null && <Empty>The first {files.length} are listed here.</Empty>}
            </>
          )
        }
      </Loaded>
    </div>
  );
}
