import { count, duration } from "@/model/format";
import { hostOf, IS_REPORT } from "@/model/setting";
import { Card, Empty } from "@/ui/Card";
import { Notice } from "@/ui/Notice";
import { type Column, Table } from "@/ui/Table";
import type { TabProps } from "../job";
import { ownWork, stragglersOf, type Timed, timedOf } from "./stragglers";
import styles from "./workers.module.css";

const PARTS = [
  ["data_s", "Data"],
  ["compute_s", "Compute"],
  ["communication_s", "Communication"],
  ["idle_s", "Idle"],
] as const;
const [SLOWEST, FASTEST] = [12, 4];

const totalOf = ({ timing }: Timed) => PARTS.reduce((sum, [part]) => sum + timing[part], 0);

export function StepTimes({ job }: TabProps) {
  const timed = timedOf(job.workers);
  // A plain script reports its waits for other ranks as compute, which would hide any straggler.
  const isDivided = !job.spec.script || timed.some(({ timing }) => timing.communication_s + timing.idle_s > 0);
  if (!timed.length || !isDivided) {
    return (
      <Card title="Time per step">
        <Empty>
          {job.spec.script
            ? `The parts of a script's steps are not measured.${IS_REPORT ? "" : " If a rank seems stuck, dump the stacks below."}`
            : "The times appear while the ranks train."}
        </Empty>
      </Card>
    );
  }
  const stragglers = stragglersOf(job);
  const byWork = timed.toSorted((a, b) => ownWork(b) - ownWork(a));
  const shown = timed.length > SLOWEST + FASTEST ? [...byWork.slice(0, SLOWEST), ...byWork.slice(-FASTEST)] : timed;
  const longest = Math.max(...shown.map(totalOf)) || 1;
  const columns: Column<Timed>[] = [
    {
      heading: "Rank",
      cell: ({ rank, node }) => (
        <span className={styles.rank} data-slow={stragglers?.ranks.includes(rank) || undefined}>
          {rank} <span>on {hostOf(job, node)}</span>
        </span>
      ),
    },
    {
      heading: "Step",
      cell: ({ timing }) => (
        <div className={styles.bar}>
          {PARTS.map(([part, name]) => (
            <i key={part} data-part={part} title={name} style={{ width: `${(100 * timing[part]) / longest}%` }} />
          ))}
        </div>
      ),
    },
    ...PARTS.map(
      ([part, heading]): Column<Timed> => ({ heading, kind: "number", cell: ({ timing }) => fine(timing[part]) }),
    ),
  ];
  const key = (
    <ul className={`legend ${styles.key}`} aria-hidden>
      {PARTS.map(([part, name]) => (
        <li key={part}>
          <i data-part={part} />
          {name}
        </li>
      ))}
    </ul>
  );
  return (
    <Card title="Time per step" controls={key}>
      {stragglers ? (
        <Notice>{stragglers.sentence}</Notice>
      ) : (
        timed.length > 1 && <Notice tone="ok">No straggler: no rank takes much longer for its own work.</Notice>
      )}
      <div className={styles.times}>
        <Table label="Time per step" columns={columns} rows={shown} keyOf={({ rank }) => rank} />
      </div>
      <p className="small soft pad">
        Moving means of the last steps. A rank is idle while it waits for slower ones.
        {shown !== timed &&
          ` These are the ${SLOWEST} slowest and the ${FASTEST} fastest of ${count(timed.length)} ranks.`}
        {timed.length < job.workers.length && ` ${count(job.workers.length - timed.length)} more report no times now.`}
      </p>
    </Card>
  );
}

/** Format a duration, to 0.1 ms if under 10 ms, since the steps of small models take only a few milliseconds. */
const fine = (seconds: number) => (seconds < 0.00995 ? `${(1000 * seconds).toFixed(1)} ms` : duration(seconds));
