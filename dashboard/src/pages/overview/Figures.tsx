import { Link } from "react-router";
import { api } from "@/api/client";
import { every } from "@/api/queries";
import { to } from "@/model/addresses";
import { count, joined } from "@/model/format";
import { Panel } from "@/ui/Card";
import { Fact, Facts } from "@/ui/Facts";
import { Loaded } from "@/ui/Loaded";

const POLL_MS = 5000;

export function Figures() {
  const query = api.useQuery("get", "/api/cluster/resources", {}, every(POLL_MS));
  const leader = api.useQuery("get", "/api/cluster/leader", {}, every(POLL_MS)).data;
  return (
    <Panel>
      <Loaded query={query}>
        {({ nodes, slots, gpus, jobs }) => {
          const having = (status: string) => nodes.filter((node) => node.status === status).length;
          const others = ["DRAINING", "LOST", "LEFT"].map(
            (one) => having(one) && `${having(one)} ${one.toLowerCase()}`,
          );
          const ofJobs = (...statuses: string[]) => statuses.reduce((sum, status) => sum + (jobs[status] ?? 0), 0);
          const waiting = ["RECOVERING", "QUEUED", "PAUSED"].map(
            (one) => ofJobs(one) && `${count(ofJobs(one))} ${one.toLowerCase()}`,
          );
          return (
            <Facts>
              <Fact name="Jobs running" detail={joined(...waiting)}>
                {count(ofJobs("STARTING", "RUNNING", "CHECKPOINTING", "STOPPING"))}
              </Fact>
              <Fact name="Nodes alive" detail={joined(...others)}>
                <Link to="/nodes">
                  {count(having("ALIVE"))} of {count(nodes.length)}
                </Link>
              </Fact>
              <Fact name="Slots in use" detail={`${count(slots.free)} free`}>
                {count(slots.used)} of {count(slots.total)}
              </Fact>
              {gpus?.total ? (
                <Fact name="GPUs in use" detail={gpus.out_of_use ? `${count(gpus.out_of_use)} out of use` : null}>
                  {count(gpus.used)} of {count(gpus.total)}
                </Fact>
              ) : null}
              {leader && (
                <>
                  <Fact name="Leader" detail={`term ${count(leader.term)}`}>
                    {leader.leader ? <Link to={to.node(leader.leader)}>{leader.leader}</Link> : "none"}
                  </Fact>
                  <Fact name="Served by">
                    <Link to={to.node(leader.self)}>{leader.self}</Link>
                  </Fact>
                </>
              )}
            </Facts>
          );
        }}
      </Loaded>
    </Panel>
  );
}
