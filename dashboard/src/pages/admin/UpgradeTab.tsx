import { api, http, type Schema } from "@/api/client";
import { every } from "@/api/queries";
import { capital, count, plural } from "@/model/format";
import { isClusterAdmin, useCaller } from "@/session/caller";
import { Card } from "@/ui/Card";
import { Action } from "@/ui/Dialog";
import { Fact, Facts } from "@/ui/Facts";
import { Loaded } from "@/ui/Loaded";
import { Notice } from "@/ui/Notice";
import { Table } from "@/ui/Table";
import styles from "./admin.module.css";
import { NodeLinks } from "./NodeLinks";
import { groupsOf } from "./versions";

type Cluster = Schema["ClusterView"];

const REFRESH_MS = 5000;

export function UpgradeTab() {
  const query = api.useQuery("get", "/api/cluster", {}, every(REFRESH_MS));
  return <Loaded query={query}>{(cluster) => <Upgrade cluster={cluster} />}</Loaded>;
}

function Upgrade({ cluster }: { cluster: Cluster }) {
  const { level, newest_level, nodes, coming, differing } = cluster;
  const isUnderWay = level < newest_level;
  const mayFinish = isClusterAdmin(useCaller()) && isUnderWay;
  const knowing = nodes.filter((node) => node.newest_level === newest_level).length;
  return (
    <>
      {differing.length > 0 && (
        <Notice tone="bad">
          The replicated state differs on <NodeLinks names={differing.map(({ node }) => node)} />. That is a defect: run{" "}
          <code>distroml doctor</code> before you go on.
        </Notice>
      )}
      <Card title="Level" controls={mayFinish && <Finish cluster={cluster} />}>
        <div className="pad stack">
          <Facts>
            <Fact name="In use">{level}</Fact>
            <Fact name="Newest that a node knows">{newest_level}</Fact>
            <Fact name="Nodes that know it">
              {count(knowing)} of {count(nodes.length)}
            </Fact>
          </Facts>
          <p>{standingOf(cluster)}</p>
          {coming.length > 0 && (
            <div className="stack tight">
              <h3>What finishing brings</h3>
              <ul className={styles.list}>
                {coming.map(({ level, brings }) => (
                  <li key={level}>
                    Level {level}: {brings ?? "this node does not know it yet; open this page at an upgraded one"}.
                  </li>
                ))}
              </ul>
            </div>
          )}
        </div>
      </Card>
      <Card title="Versions">
        <Table
          label="Versions"
          rows={groupsOf(nodes)}
          keyOf={({ key }) => key}
          columns={[
            { heading: "Version", cell: ({ version }) => version ?? "unknown" },
            { heading: "Knows level", cell: ({ newest_level }) => newest_level ?? "does not report" },
            { heading: "Nodes", kind: "text", cell: ({ names }) => <NodeLinks names={names} /> },
            isUnderWay && {
              heading: "Holds the upgrade back",
              kind: "text",
              cell: (one) => capital(one.holds_back) || "No",
            },
          ]}
        />
      </Card>
    </>
  );
}

function standingOf({ level, newest_level, can_finish, nodes }: Cluster): string {
  if (level === newest_level) {
    return "No upgrade waits to be finished. For the next one, install the new version and restart the nodes one at a time; jobs keep running.";
  }
  if (can_finish) return "The upgrade can be finished. Until then, every node can still go back to the old version.";
  return `The upgrade cannot be finished yet: it waits for ${plural(nodes.filter((node) => node.holds_back).length, "node")}.`;
}

function Finish({ cluster: { level, newest_level, can_finish } }: { cluster: Cluster }) {
  return (
    <Action
      label="Finish upgrade"
      title={`Go from level ${level} to ${newest_level}?`}
      confirm="Finish for good"
      danger
      disabled={!can_finish}
      submit={() => http.POST("/api/cluster/upgrade")}
    >
      <Notice tone="bad">This cannot be undone. Afterwards, no node can run the old version in this cluster.</Notice>
      <p>
        Jobs keep running. Upgrade nodes that are down before you start them again. Make a backup first with{" "}
        <code>distroml backup FILE</code>.
      </p>
    </Action>
  );
}
