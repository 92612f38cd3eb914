import { Link } from "react-router";
import { api, http, type Schema } from "@/api/client";
import { every } from "@/api/queries";
import { to } from "@/model/addresses";
import { bytes, count, plural } from "@/model/format";
import type { Tone } from "@/model/statuses";
import { ALL_PROJECTS, may, useCaller } from "@/session/caller";
import { Card, Empty } from "@/ui/Card";
import { Action } from "@/ui/Dialog";
import { Loaded } from "@/ui/Loaded";
import { Pill } from "@/ui/Status";
import { Table } from "@/ui/Table";

type Row = Schema["StoredItem"] & Schema["LooseView"];

const POLL_MS = 5000;
const LIMIT = 100;
const STATUSES: Record<Row["status"], [Tone, string]> = {
  "only-copy": ["warn", "only copy"],
  unreachable: ["bad", "its node is down"],
  lost: ["bad", "lost"],
  replicated: ["ok", "replicated"],
  deleting: ["idle", "being deleted"],
};

/** A table of the directories that no checkpoint or commit covers. With `node`, hidden if that node has none. */
export function LooseFiles({ node }: { node?: string }) {
  const query = api.useQuery(
    "get",
    "/api/storage",
    { params: { query: { loose: true, node, limit: LIMIT } } },
    every(POLL_MS),
  );
  if (node && !query.error && !query.data?.total_items) return null;
  return (
    <Card title="Loose files" controls={<span className="small soft">Results that no checkpoint or save covers</span>}>
      <Loaded query={query}>
        {({ items, total_items: total }) =>
          total ? (
            <>
              <Directories
                rows={items.flatMap((item) => (item.loose ? { ...item, ...item.loose } : []))}
                withNode={!node}
              />
              <p className="pad small soft">
                {total > items.length && `These are the first ${count(items.length)} of ${count(total)}. `}
                To download some, run <code>distroml storage get ID</code>.
              </p>
            </>
          ) : (
            <Empty>No node has loose files of your projects.</Empty>
          )
        }
      </Loaded>
    </Card>
  );
}

function Directories({ rows, withNode }: { rows: Row[]; withNode: boolean }) {
  return (
    <Table
      label="Loose files"
      rows={rows}
      keyOf={(row) => row.loose_id}
      columns={[
        { heading: "ID", cell: (row) => <span className="mono nowrap">{row.loose_id}</span> },
        { heading: "Status", cell: ({ status }) => <Pill tone={STATUSES[status][0]}>{STATUSES[status][1]}</Pill> },
        {
          heading: "Job",
          cell: ({ owner, kind }) => (
            <span className="nowrap">
              {owner && kind !== "unlisted" ? <Link to={to.job(owner)}>{owner}</Link> : (owner ?? "not known")}
            </span>
          ),
        },
        withNode && {
          heading: "Node",
          cell: ({ node, status }) =>
            status === "only-copy" || status === "unreachable" ? <Link to={to.node(node)}>{node}</Link> : node,
        },
        {
          heading: "Directory",
          kind: "text",
          cell: ({ path, problem }) => (
            <>
              <p className="mono">{path}</p>
              {problem && <p className="small soft">The last copy failed: {problem}</p>}
            </>
          ),
        },
        { heading: "Files", kind: "number", cell: (row) => count(row.file_count) },
        { heading: "Size", kind: "number", cell: (row) => bytes(row.size_bytes) },
        { heading: "Actions", unseen: true, kind: "number", cell: (row) => <Actions row={row} /> },
      ]}
    />
  );
}

function Actions({ row }: { row: Row }) {
  const { loose_id, project, status } = row;
  if (!may(useCaller(), project ? "submit" : "admin", project ?? ALL_PROJECTS) || status === "deleting") return null;
  const params = { path: { loose_id } };
  const files = `${plural(row.file_count, "file")} (${bytes(row.size_bytes)})`;
  return (
    <span className="nowrap">
      {status === "only-copy" && (
        <Action
          label="Replicate"
          ariaLabel={`Replicate ${loose_id}`}
          title={`Replicate ${files}?`}
          confirm="Replicate files"
          submit={() => http.POST("/api/storage/{loose_id}/copy", { params })}
        >
          <p>
            Node {row.node} copies them to other nodes in the background. They then outlast it, and backups hold them.
          </p>
        </Action>
      )}{" "}
      <Action
        label="Discard"
        ariaLabel={`Discard ${loose_id}`}
        title={`Discard ${files}?`}
        confirm="Discard files"
        danger
        submit={() => http.DELETE("/api/storage/{loose_id}", { params })}
      >
        <p>
          They are deleted for good, with all their copies. They no longer keep a pool from terminating node {row.node}.
        </p>
      </Action>
    </span>
  );
}
