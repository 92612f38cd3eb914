import type { Schema } from "@/api/client";
import { count, joined, plural } from "@/model/format";
import { Card, Empty } from "@/ui/Card";
import styles from "./queue.module.css";

const TENTHS = new Intl.NumberFormat("en-US", { maximumFractionDigits: 1 });

export function Shares({ queue: { shares, slots } }: { queue: Schema["QueueView"] }) {
  const width = (part: number) => `${100 * Math.min(1, part / Math.max(1, slots))}%`;
  return (
    <Card title="Shares of projects" controls={<span className="small soft">of {plural(slots, "slot")}</span>}>
      {shares.length === 0 ? (
        <Empty>No project has jobs that run or wait.</Empty>
      ) : (
        <>
          <ul className={styles.shares}>
            {shares.map((one) => (
              <li key={one.project}>
                <div className="row">
                  <h3 className="grow">{one.project}</h3>
                  <span className="small">
                    uses {count(one.slots)}, fair share {TENTHS.format(one.fair_slots)}
                  </span>
                </div>
                <div className={styles.bar} data-tone={one.slots > Math.ceil(one.fair_slots) ? "warn" : "go"}>
                  <span style={{ width: width(one.slots) }} />
                  <i style={{ left: width(one.fair_slots) }} />
                </div>
                <p className="small soft">
                  {joined(
                    `${count(one.running_jobs)} running`,
                    `${count(one.waiting_jobs)} waiting`,
                    `weight ${one.weight}`,
                    one.quota_slots != null && `quota ${plural(one.quota_slots, "slot")}`,
                    one.fair_gpus != null &&
                      `uses ${plural(one.gpus, "GPU")}, fair share ${TENTHS.format(one.fair_gpus)}`,
                  )}
                </p>
              </li>
            ))}
          </ul>
          <p className="pad small soft">
            The mark is the fair share. The project with the fewest slots for its weight has the next turn.
          </p>
        </>
      )}
    </Card>
  );
}
