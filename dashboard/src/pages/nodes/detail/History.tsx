import { keepPreviousData } from "@tanstack/react-query";
import { api, type Schema } from "@/api/client";
import { every } from "@/api/queries";
import { Legend, LineChart, type Mark, type Range } from "@/charts/LineChart";
import { SharedCursor } from "@/charts/SharedCursor";
import { now } from "@/model/clock";
import { figure } from "@/model/format";
import { Card, Empty } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { Choice } from "@/ui/Tabs";
import { Time } from "@/ui/Time";
import { useAddress } from "@/ui/useAddress";
import { chosen, type Gpu, type OfNode } from "../nodes";
import styles from "../nodes.module.css";

const SAMPLE_MS = 10_000;
const HEIGHT = 140;
const GIB = 2 ** 30;
const SPANS = [
  ["hour", "Hour"],
  ["day", "Day"],
] as const;
const inPercent = (value: number) => `${figure(value)} %`;

export function History({ detail }: OfNode) {
  const [address, change] = useAddress();
  const span = chosen(SPANS, address.get("span"));
  const query = api.useQuery(
    "get",
    "/api/cluster/nodes/{name}/history",
    { params: { path: { name: detail.node.name }, query: { span } } },
    { ...every(SAMPLE_MS), placeholderData: keepPreviousData },
  );
  return (
    <Card
      title="History"
      controls={<Choice label="Time shown" options={SPANS} value={span} onChange={(span) => change({ span })} />}
    >
      <Loaded query={query}>
        {(history) => (
          <div className="pad stack tight">
            {history.at.length ? (
              <Charts history={history} detail={detail} />
            ) : (
              <Empty>There is no sample of this node from the last {span}.</Empty>
            )}
            <p className="small soft">
              {history.interval_s < 60
                ? `A sample every ${history.interval_s} seconds`
                : `Means of ${history.interval_s / 60} minutes`}
              , kept in memory by node {history.recorded_by} since it started on <Time at={history.recorded_since} />.
              {detail.incidents.length > 0 && " Dashed lines are incidents."}
            </p>
          </div>
        )}
      </Loaded>
    </Card>
  );
}

function Charts({ history, detail: { node, incidents, gpus } }: OfNode & { history: Schema["NodeHistory"] }) {
  const x = history.at.map((seconds) => 1000 * seconds);
  // Extend the axis to now, so that the lines of a node that is down visibly end at its last report.
  const range = [x[0] ?? 0, Math.max(x.at(-1) ?? 0, now())] as const;
  const marks = incidents.map(
    (one): Mark => ({ x: Date.parse(one.observed_at), kind: "failure", text: `${one.job_name}: ${one.reason}` }),
  );
  const charts = [
    ...(node.slots ? [{ name: "Slots in use", y: history.slots_used, max: node.slots, format: figure }] : []),
    { name: "CPU", y: history.cpu_percent, max: 100, format: inPercent },
    { name: "Memory", y: history.memory_percent, max: 100, format: inPercent },
    { name: "Fullest disk", y: history.disk_percent, max: 100, format: inPercent },
  ];
  return (
    <SharedCursor>
      <div className={styles.charts}>
        {charts.map(({ name, y, ...scale }) => (
          <div key={name}>
            <h3>{name}</h3>
            <LineChart
              label={name}
              lines={[{ name, x, y }]}
              range={range}
              marks={marks}
              height={HEIGHT}
              min={0}
              {...scale}
            />
          </div>
        ))}
      </div>
      {history.gpus?.length ? (
        <GpuCharts histories={history.gpus} gpus={gpus} x={x} range={range} marks={marks} />
      ) : null}
    </SharedCursor>
  );
}

interface GpuChartsProps {
  histories: Schema["GpuHistory"][];
  gpus: Gpu[];
  x: number[];
  range: Range;
  marks: Mark[];
}

/** Charts that overlay all GPUs of a node, so that one that falls behind stands out. */
function GpuCharts({ histories, gpus, x, range, marks }: GpuChartsProps) {
  const named = histories.map((one) => {
    const instances = histories.filter(({ index }) => index === one.index);
    return { ...one, name: `GPU ${one.index}${instances.length > 1 ? `, MIG ${instances.indexOf(one)}` : ""}` };
  });
  const charts = [
    {
      label: "GPU use",
      lines: named.map(({ name, utilization_percent: y }) => ({ name, x, y })),
      max: 100,
      format: inPercent,
    },
    {
      label: "GPU memory",
      lines: named.map(({ name, memory_used_bytes: used }) => ({ name, x, y: used.map((size) => size && size / GIB) })),
      max: Math.max(0, ...gpus.map((gpu) => gpu.memory_bytes ?? 0)) / GIB || undefined,
      format: (value: number) => `${figure(value)} GiB`,
    },
  ];
  return (
    <>
      <div className={styles.charts}>
        {charts.map(({ lines, ...chart }) => (
          <div key={chart.label}>
            <h3>{chart.label}</h3>
            <LineChart
              {...chart}
              lines={lines.some(({ y }) => y.some((value) => value !== null)) ? lines : []}
              whenEmpty="The driver has not reported this."
              legend={false}
              range={range}
              marks={marks}
              height={HEIGHT}
              min={0}
            />
          </div>
        ))}
      </div>
      <Legend lines={named} />
    </>
  );
}
