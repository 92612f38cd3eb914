import { api, http, type Schema } from "@/api/client";
import { every } from "@/api/queries";
import { capital } from "@/model/format";
import { isClusterAdmin, useCaller } from "@/session/caller";
import { Card } from "@/ui/Card";
import { Action } from "@/ui/Dialog";
import { Fact, Facts } from "@/ui/Facts";
import { Field, textOf } from "@/ui/Form";
import { Loaded } from "@/ui/Loaded";
import { Notice } from "@/ui/Notice";
import { Pill } from "@/ui/Status";
import { Table } from "@/ui/Table";
import { NodeLinks } from "./NodeLinks";

const REFRESH_MS = 5000;
const PATH = "/api/cluster/voters/{name}";

export function VotersTab() {
  const query = api.useQuery("get", "/api/cluster/voters", {}, every(REFRESH_MS));
  const isAdmin = isClusterAdmin(useCaller());
  return (
    <Loaded query={query}>
      {({ voters, majority, may_fail }) => (
        <Card title="Voters" controls={isAdmin && <AddVoter />}>
          <div className="pad stack">
            <Facts>
              <Fact name="Voters that count">
                {voters.filter(({ trouble }) => !trouble).length} of {voters.length}
              </Fact>
              <Fact name="Needed for a majority">{majority}</Fact>
              <Fact name="May still fail">{may_fail}</Fact>
            </Facts>
            {voters.filter(({ trouble }) => !trouble).length < majority ? (
              <Notice tone="bad">
                Too few voters count for a majority, so nothing can change. Start those that are down.
              </Notice>
            ) : (
              may_fail === 0 && (
                <Notice>
                  The cluster cannot afford to lose a voter.{" "}
                  {voters.length < 3
                    ? "Three voters tolerate one failure."
                    : "Bring back or replace those that do not count."}
                </Notice>
              )
            )}
          </div>
          <Table
            label="Voters"
            rows={voters}
            keyOf={({ name }) => name}
            columns={[
              {
                heading: "Node",
                cell: ({ name, leads }) => (
                  <span className="row">
                    <NodeLinks names={[name]} /> {leads && <Pill tone="go">leader</Pill>}
                  </span>
                ),
              },
              {
                heading: "Vote",
                kind: "text",
                cell: ({ trouble }) => (
                  <>
                    <Pill tone={trouble ? "bad" : "ok"}>{trouble ? "does not count" : "counts"}</Pill>{" "}
                    {capital(trouble)}
                  </>
                ),
              },
              isAdmin &&
                voters.length > 1 && {
                  heading: "Actions",
                  kind: "number",
                  unseen: true,
                  cell: (voter) => <RemoveVoter voter={voter} left={voters.length - 1} />,
                },
            ]}
          />
        </Card>
      )}
    </Loaded>
  );
}

function AddVoter() {
  const nodes = api.useQuery("get", "/api/cluster", {}, every(REFRESH_MS)).data?.nodes;
  const learners = nodes?.filter((node) => node.role === "learner" && node.newest_level !== null);
  if (!learners) return null;
  if (!learners.length) {
    return (
      <span className="small soft">
        To add one, first start a node with <code>--join</code>.
      </span>
    );
  }
  return (
    <Action
      label="Add voter"
      title="Add a voter"
      confirm="Make it a voter"
      submit={(values) => http.PUT(PATH, { params: { path: { name: textOf(values, "name") } } })}
    >
      <Field
        label="Learner"
        hint="Aim for three or five voters: an even number tolerates no more than the one below it."
      >
        {(control) => (
          <select {...control} name="name">
            {learners.map(({ name }) => (
              <option key={name}>{name}</option>
            ))}
          </select>
        )}
      </Field>
    </Action>
  );
}

function RemoveVoter({ voter: { name, leads }, left }: { voter: Schema["VoterView"]; left: number }) {
  return (
    <Action
      label="Remove vote"
      ariaLabel={`Remove vote of ${name}`}
      title={`Remove the vote of ${name}?`}
      confirm="Remove the vote"
      danger
      submit={() => http.DELETE(PATH, { params: { path: { name } } })}
    >
      <p>
        If it runs, it continues as a learner{leads && ", after it has handed over the leadership"}. If it is down, it
        is removed from the cluster, and jobs stop waiting for checkpoints that only it had.
      </p>
      {left < 3 && <Notice>With fewer than three voters, the cluster tolerates no failure of one.</Notice>}
    </Action>
  );
}
