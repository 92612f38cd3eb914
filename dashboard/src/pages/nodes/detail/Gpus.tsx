import { Link } from "react-router";
import { http } from "@/api/client";
import { to } from "@/model/addresses";
import { bytes, joined, plural } from "@/model/format";
import { isClusterAdmin, useCaller } from "@/session/caller";
import { Card } from "@/ui/Card";
import { Action } from "@/ui/Dialog";
import { Field, textOf } from "@/ui/Form";
import { Pill } from "@/ui/Status";
import { Table } from "@/ui/Table";
import { Meter } from "../Meter";
import { faultOf, type Gpu, isGone, type OfNode } from "../nodes";
import styles from "../nodes.module.css";

const MAX_REASON_CHARACTERS = 200;

export function Gpus({ detail: { node, gpus, driver } }: OfNode) {
  const isAdmin = isClusterAdmin(useCaller());
  const versions = joined(
    driver?.driver_version && `driver ${driver.driver_version}`,
    driver?.cuda_version && `CUDA ${driver.cuda_version}`,
  );
  return (
    <Card title="GPUs" controls={<span className="small soft">{versions}</span>}>
      <Table
        label="GPUs"
        rows={gpus}
        keyOf={(gpu) => gpu.uuid}
        columns={[
          {
            heading: "GPU",
            cell: (gpu) => (
              <span className="nowrap" title={gpu.uuid}>
                GPU {gpu.index} <span className="soft">{joined(gpu.model, gpu.mig && "MIG")}</span>
              </span>
            ),
          },
          { heading: "State", kind: "text", cell: (gpu) => <State gpu={gpu} isDown={isGone(node)} /> },
          { heading: "Job", kind: "text", cell: (gpu) => <User gpu={gpu} /> },
          {
            heading: "Use",
            cell: ({ index, utilization_percent: use }) => (
              <Meter label={`Use of GPU ${index}`} share={use === null ? null : use / 100} />
            ),
          },
          {
            heading: "Memory",
            cell: ({ index, memory_used_bytes: used, memory_bytes: all }) =>
              used === null || !all ? (
                <span className="soft nowrap">{all ? `– of ${bytes(all)}` : bytes(used)}</span>
              ) : (
                <Meter label={`Memory of GPU ${index}`} share={used / all}>
                  {bytes(used)} of {bytes(all)}
                </Meter>
              ),
          },
          { heading: "UUID", cell: (gpu) => <span className="mono soft nowrap">{gpu.uuid}</span> },
          isAdmin && { heading: "Actions", unseen: true, kind: "number", cell: (gpu) => <Drain gpu={gpu} /> },
        ]}
      />
    </Card>
  );
}

function State({ gpu, isDown }: { gpu: Gpu; isDown: boolean }) {
  const fault = faultOf(gpu);
  const { tone, text } = fault ?? (isDown ? { tone: "idle", text: "not known" } : { tone: "ok", text: "healthy" });
  const why = joined(
    fault && gpu.reason,
    gpu.ecc_errors && plural(gpu.ecc_errors, "uncorrectable ECC error"),
    gpu.recovery_action && `the driver asks for '${gpu.recovery_action}'`,
  );
  return (
    <div className={styles.lines}>
      <Pill tone={tone}>{text}</Pill>
      {why && <span className="small soft">{why}</span>}
    </div>
  );
}

function User({ gpu }: { gpu: Gpu }) {
  if (!gpu.job_id) return <span className="soft">{gpu.in_use ? "in use by another project" : "–"}</span>;
  return (
    <p>
      <Link to={to.job(gpu.job_id)}>{gpu.job_name}</Link> <span className="soft nowrap">rank {gpu.rank}</span>
    </p>
  );
}

function Drain({ gpu }: { gpu: Gpu }) {
  const drain = !gpu.drained && gpu.state === "HEALTHY";
  const verb = drain ? "Drain" : "Undrain";
  return (
    <Action
      // The key closes an open dialog when the GPU's state changes, so that "Drain" cannot turn into "Undrain".
      key={verb}
      label={verb}
      ariaLabel={`${verb} GPU ${gpu.index}`}
      title={`${verb} GPU ${gpu.index} of node ${gpu.node}?`}
      confirm={`${verb} GPU`}
      submit={(values) =>
        http.POST("/api/cluster/nodes/{name}/gpus/{gpu}/drain", {
          params: { path: { name: gpu.node, gpu: gpu.uuid } },
          body: { drain, reason: textOf(values, "reason") },
        })
      }
    >
      <p>
        {drain
          ? "A rank on it moves at a step boundary, and it gets no new one."
          : "It gets ranks again. This also lifts a quarantine, so reset or replace a broken GPU first."}
      </p>
      <Field label="Reason" hint="Optional. All projects see it.">
        {(control) => <input {...control} name="reason" maxLength={MAX_REASON_CHARACTERS} />}
      </Field>
    </Action>
  );
}
