import { useNavigate } from "react-router";
import { http } from "@/api/client";
import { isClusterAdmin, useCaller } from "@/session/caller";
import { Action } from "@/ui/Dialog";
import { Field, textOf } from "@/ui/Form";
import { Notice } from "@/ui/Notice";
import { dashboardOf, isGone, isHeard, type Node } from "../nodes";

const MAX_DEADLINE_MINUTES = 24 * 60;

export function Actions({ node }: { node: Node }) {
  const isAdmin = isClusterAdmin(useCaller());
  const url = dashboardOf(node);
  return (
    <>
      {url && (
        <a className="button" href={url}>
          Open its dashboard
        </a>
      )}
      {isAdmin && (
        <>
          {node.role === "voter" && !node.leader && isHeard(node) && <MakeLeader node={node} />}
          {(node.drained || node.set_aside) && <Undrain node={node} />}
          {(!node.drained || node.slots_used > 0) && <Drain node={node} />}
          {node.role === "learner" && isGone(node) && <Remove node={node} />}
        </>
      )}
    </>
  );
}

const ofNode = ({ name }: Node) => ({ params: { path: { name } } });

/** The button and dialog that drain a node, or set the deadline if the node is already drained. */
function Drain({ node }: { node: Node }) {
  function submit(values: FormData) {
    const minutes = textOf(values, "minutes");
    const body = { drain: true, deadline_s: minutes ? 60 * Number(minutes) : null };
    return http.POST("/api/cluster/nodes/{name}/drain", { ...ofNode(node), body });
  }
  return (
    <Action
      label={node.drained ? "Set a deadline" : "Drain"}
      title={`Drain node ${node.name}?`}
      confirm="Drain node"
      submit={submit}
    >
      <p>
        Its ranks move to other nodes at a step boundary. It gets no new ones until you undrain it, even after a
        restart.
      </p>
      <Field
        label="Deadline in minutes"
        hint={
          node.drained
            ? "Ranks get this long to save, and then stop. An earlier deadline stays."
            : "Optional. Ranks get this long to save, and then stop even if no other node can take them."
        }
      >
        {(control) => (
          <input
            {...control}
            name="minutes"
            type="number"
            min={0}
            max={MAX_DEADLINE_MINUTES}
            step="any"
            required={node.drained}
          />
        )}
      </Field>
    </Action>
  );
}

function Undrain({ node }: { node: Node }) {
  return (
    <Action
      label="Undrain"
      title={`Undrain node ${node.name}?`}
      confirm="Undrain node"
      submit={() =>
        http.POST("/api/cluster/nodes/{name}/drain", { ...ofNode(node), body: { drain: false, deadline_s: null } })
      }
    >
      <p>
        It gets ranks again{isGone(node) && " once it is back"}.
        {node.set_aside && " It is no longer excluded, and the failures that led to that are forgotten."} GPUs that are
        drained or quarantined stay so.
      </p>
    </Action>
  );
}

function MakeLeader({ node }: { node: Node }) {
  return (
    <Action
      label="Make leader"
      title={`Make node ${node.name} the leader?`}
      confirm="Transfer leadership"
      submit={() => http.POST("/api/cluster/leader", { body: { node: node.name } })}
    >
      <p>Training continues meanwhile.</p>
    </Action>
  );
}

function Remove({ node }: { node: Node }) {
  const navigate = useNavigate();
  return (
    <Action
      label="Remove"
      title={`Remove node ${node.name}?`}
      confirm="Remove node"
      danger
      submit={() => http.DELETE("/api/cluster/nodes/{name}", ofNode(node))}
      onDone={() => navigate("/nodes", { replace: true })}
    >
      <p>
        The cluster forgets the node, with its drain and the state of its GPUs. If it is started again, it joins as a
        new one.{" "}
      </p>
      <p>
        Jobs stop waiting for checkpoints that only this node had. Keep its disk for as long as the overview reports
        missing copies.
      </p>
      {Boolean(node.only_copies) && (
        <Notice tone="bad">It has the only copy of some loose files. They are lost with its disk.</Notice>
      )}
    </Action>
  );
}
