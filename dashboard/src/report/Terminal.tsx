import { plural } from "@/model/format";
import { toTheSecond, withZone } from "@/model/times";
import { Card } from "@/ui/Card";
import type { Message, Run } from "./contents";
import styles from "./report.module.css";

const LAST_MESSAGES = 6;

/** A card with what the launchers said. Only they can explain a run that ended without a verdict, as by Ctrl-C. */
export function Terminal({ run: { said, hosts } }: { run: Run }) {
  if (!said.length) return null;
  const earlier = said.slice(0, -LAST_MESSAGES);
  const show = (messages: readonly Message[]) =>
    messages.map((message, index) => (
      // biome-ignore lint/suspicious/noArrayIndexKey: the list never changes, and messages may be equal
      <div key={index} className={styles.message}>
        <span className="small soft" title={withZone(message.at)}>
          {toTheSecond(message.at)}
          {message.hosts.length < hosts.length && ` on ${message.hosts.join(", ")}`}
        </span>
        <pre>{message.lines.join("\n")}</pre>
      </div>
    ));
  return (
    <Card title="What distroml-run said">
      <div className="stack tight pad">
        {earlier.length > 0 && (
          <details>
            <summary className="small soft">{plural(earlier.length, "earlier message")}</summary>
            <div className="stack tight">{show(earlier)}</div>
          </details>
        )}
        {show(said.slice(earlier.length))}
      </div>
    </Card>
  );
}
