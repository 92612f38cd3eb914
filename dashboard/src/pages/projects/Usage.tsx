import { keepPreviousData } from "@tanstack/react-query";
import { api } from "@/api/client";
import { every } from "@/api/queries";
import { LineChart } from "@/charts/LineChart";
import { Swatch } from "@/charts/Swatch";
import { figure, percent } from "@/model/format";
import { Card, Empty } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { saveCsv } from "@/ui/saveFile";
import { Table } from "@/ui/Table";
import { Choice } from "@/ui/Tabs";
import { useAddress } from "@/ui/useAddress";
import styles from "./projects.module.css";
import { csvOf, fewest, type History, type Resource, sum, usesOf } from "./usageHistory";

const REFRESH_MS = 60_000;
const SPANS = [
  ["7", "Week"],
  ["30", "30 days"],
  ["90", "90 days"],
  ["365", "Year"],
] as const;
const RESOURCES = [
  ["slot", "Slots"],
  ["gpu", "GPUs"],
] as const;
const UNITS = { slot: "Slot hours", gpu: "GPU hours" };

export function Usage() {
  const [address, change] = useAddress();
  const days = SPANS.find(([span]) => span === address.get("days"))?.[0] ?? "30";
  const resource = address.get("of") === "gpu" ? "gpu" : "slot";
  const query = api.useQuery(
    "get",
    "/api/usage",
    { params: { query: { days: Number(days) } } },
    { ...every(REFRESH_MS), placeholderData: keepPreviousData },
  );
  const { data } = query;
  const controls = data && (
    <>
      <Choice label="Resource" options={RESOURCES} value={resource} onChange={(of) => change({ of })} />
      <Choice label="Time span" options={SPANS} value={days} onChange={(span) => change({ days: span })} />
      <button type="button" onClick={() => saveCsv("usage.csv", csvOf(data))}>
        Export CSV
      </button>
    </>
  );
  return (
    <Card title="Usage" controls={controls}>
      <Loaded query={query}>{(history) => <UsageOf history={history} resource={resource} />}</Loaded>
    </Card>
  );
}

function UsageOf({ history, resource }: { history: History; resource: Resource }) {
  const uses = fewest(usesOf(history, resource));
  if (!uses.length) return <Empty>No job has held a {resource === "gpu" ? "GPU" : "slot"} in this time.</Empty>;
  const unit = UNITS[resource];
  const all = sum(uses.map(({ total }) => total));
  const first = Math.min(...uses.map(({ hours }) => hours.findIndex(Boolean)));
  // Plot days at the viewer's midnight, since the chart labels local time and must show each under its own date.
  const x = history.days.map((day) => Date.parse(`${day}T00:00`));
  return (
    <div className={styles.usage}>
      <div className="pad stack tight">
        <LineChart
          label={`${unit} per day`}
          lines={uses.map(({ name, hours }) => ({ name, x, y: hours }))}
          min={0}
          height={220}
          legend={false}
        />
        <p className="small soft">
          {unit} per day in UTC, including jobs that were removed. Today is not over yet.
          {first > 0 && ` None is recorded before ${history.days[first]}.`}
        </p>
      </div>
      <Table
        label="Usage by project"
        rows={uses}
        keyOf={({ name }) => name}
        columns={[
          {
            heading: "Project",
            kind: "text",
            cell: (use) => (
              <>
                <Swatch colour={uses.indexOf(use)} /> {use.name}
              </>
            ),
          },
          { heading: unit, kind: "number", cell: ({ total }) => figure(total) },
          { heading: "Share", kind: "number", cell: ({ total }) => percent(total / all) },
        ]}
      />
    </div>
  );
}
