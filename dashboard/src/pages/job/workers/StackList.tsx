import type { Schema } from "@/api/client";
import { capital, count, joined } from "@/model/format";
import { Notice } from "@/ui/Notice";
import { ranksInWords } from "./sentences";
import styles from "./workers.module.css";

const MOST_OPEN = 2;

interface Props {
  stacks: Schema["Stacks"];
  /** Node names, indexed by rank. */
  nodes?: readonly string[];
}

export function StackList({ stacks: { stacks = [], unanswered = [], left_out = 0 }, nodes }: Props) {
  function who(ranks: readonly number[]) {
    const [node, ...others] = new Set(ranks.map((rank) => nodes?.[rank]));
    return `${capital(ranksInWords(ranks))}${node && !others.length ? ` on ${node}` : ""}`;
  }
  return (
    <>
      {unanswered.map(({ ranks, reason }) => (
        <Notice key={`${ranks} ${reason}`}>
          {who(ranks)}: {reason}
        </Notice>
      ))}
      {stacks.map(({ ranks, thread, frames, in_child, gil_held, count: threads = 1 }, index) => (
        <details
          key={`${ranks} ${thread} ${in_child} ${gil_held} ${frames}`}
          className={styles.stack}
          open={index < MOST_OPEN && thread === "MainThread"}
        >
          <summary>
            {who(ranks)}{" "}
            <span className="small soft">
              {joined(
                thread || "unnamed thread",
                threads > ranks.length && `${count(threads)} threads`,
                in_child && "in a child process",
                gil_held && "one thread holds the GIL",
              )}
            </span>
          </summary>
          <pre>{frames.join("\n")}</pre>
        </details>
      ))}
      {left_out > 0 && <p className="small soft">{count(left_out)} more did not fit.</p>}
    </>
  );
}
