import { Link } from "react-router";
import { api, type Schema } from "@/api/client";
import { every } from "@/api/queries";
import { to } from "@/model/addresses";
import { bytes, count, duration, joined } from "@/model/format";
import { hostOf, isLaunched } from "@/model/setting";
import { type Tone, waitsForData } from "@/model/statuses";
import { Card } from "@/ui/Card";
import { Notice } from "@/ui/Notice";
import { Pill } from "@/ui/Status";
import { type Column, Table } from "@/ui/Table";
import { useAddress } from "@/ui/useAddress";
import { ClusterLink } from "../ClusterLink";
import type { TabProps } from "../job";
import { dataWait, strategyOf, type Worker } from "./sentences";

const PER_PAGE = 64;
const GPUS_MS = 5000;
const PHASE_TONES: Record<string, Tone> = { TRAINING: "go", FAILED: "bad", EXITED: "bad", FINISHED: "ok" };

export function WorkerTable({ job }: TabProps) {
  const [query, change] = useAddress();
  const { workers, layout, spec } = job;
  const hasGpus = workers.some(({ gpu }) => gpu);
  const gpus = api.useQuery("get", "/api/cluster/gpus", {}, { ...every(GPUS_MS), enabled: hasGpus }).data?.gpus;
  const firsts = workers.flatMap((_, index) => (index % PER_PAGE ? [] : index));
  const first = firsts.findLast((one) => one <= Number(query.get("rank"))) ?? 0;
  const holders = layout?.holders ?? [];
  const title = isLaunched(job) ? "Ranks" : "Workers";
  const waits = dataWait(workers);

  const columns: (Column<Worker> | false)[] = [
    { heading: "Rank", cell: ({ rank }) => rank },
    {
      heading: isLaunched(job) ? "Host" : "Node",
      cell: ({ node }) => (
        <ClusterLink job={job} className="nowrap" to={to.node(node)}>
          {hostOf(job, node)}
        </ClusterLink>
      ),
    },
    { heading: "Process", cell: ({ pid }) => pid ?? "–" },
    { heading: "Phase", cell: ({ phase }) => <Pill tone={PHASE_TONES[phase]}>{phase.toLowerCase()}</Pill> },
    hasGpus && {
      heading: "GPU",
      kind: "text",
      cell: ({ gpu, node }) => (
        <span title={gpu ?? undefined}>
          {gpuOf(gpus?.find((one) => one.uuid === gpu && one.node === node)) ?? gpu ?? "–"}
        </span>
      ),
    },
    Boolean(spec.script) && { heading: "Standby", cell: (worker) => (spec.standby ? <Standby {...worker} /> : "off") },
    holders.length > 0 && {
      heading: "Pieces",
      kind: "text",
      cell: ({ rank }) => holders.flatMap((ranks, piece) => (ranks.includes(rank) ? piece : [])).join(", ") || "–",
    },
    { heading: "Step", kind: "number", cell: ({ step }) => count(step) },
    workers.some(({ timing }) => timing?.bytes_sent) && { heading: "Sent per step", kind: "number", cell: sentBy },
    workers.some((worker) => waitsForData(worker) || worker.timing?.data_wait_s != null) && {
      heading: "Data wait",
      kind: "number",
      cell: dataWaitOf,
    },
    {
      heading: "Log",
      unseen: true,
      kind: "number",
      cell: ({ rank }) => (
        <Link to={to.logs(job.job_id, { rank })} aria-label={`Log of rank ${rank}`}>
          Log
        </Link>
      ),
    },
  ];
  const controls = (
    <>
      {layout && <span className="small soft">{strategyOf(layout)}</span>}
      {firsts.length > 1 && (
        <select aria-label="Ranks" value={first} onChange={(event) => change({ rank: event.target.value })}>
          {firsts.map((one) => (
            <option key={one} value={one}>
              Ranks {one}–{Math.min(one + PER_PAGE, workers.length) - 1} of {count(workers.length)}
            </option>
          ))}
        </select>
      )}
    </>
  );
  return (
    <Card title={title} controls={controls}>
      {waits && <Notice>{waits}</Notice>}
      {layout?.warning && <Notice>{layout.warning}</Notice>}
      <Table label={title} columns={columns} rows={workers.slice(first, first + PER_PAGE)} keyOf={({ rank }) => rank} />
    </Card>
  );
}

function Standby({ standby }: Worker) {
  if (!standby) return "–";
  if (!standby.ready) return <Pill tone="warn">starting</Pill>;
  return (
    <span className="nowrap">
      <Pill tone="ok">ready</Pill> {bytes(standby.memory_bytes)}
    </span>
  );
}

function gpuOf(gpu: Schema["GpuView"] | undefined): string | undefined {
  if (!gpu) return undefined;
  const { index, model, utilization_percent: busy, memory_used_bytes: used, memory_bytes: size } = gpu;
  const memory = used !== null && `${bytes(used)}${size ? ` of ${bytes(size)}` : ""}`;
  return joined(`GPU ${index}`, model, busy !== null && `${busy} %`, memory);
}

function sentBy({ timing }: Worker): string {
  if (!timing?.bytes_sent) return "–";
  const { bytes_sent: sent, bytes_uncompressed: uncompressed } = timing;
  return sent === (uncompressed ?? sent) ? bytes(sent) : `${bytes(sent)} (${bytes(uncompressed)} uncompressed)`;
}

function dataWaitOf(worker: Worker) {
  if (waitsForData(worker)) return <Pill tone="warn">{duration(worker.data_waiting_s)} so far</Pill>;
  return worker.timing?.data_wait_s == null ? "–" : `${duration(worker.timing.data_wait_s)} a step`;
}
