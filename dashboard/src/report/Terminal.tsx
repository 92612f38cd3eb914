import { plural } from "@/model/format";
import { toTheSecond, withZone } from "@/model/times";
import { Card } from "@/ui/Card";
import type { Message, Run } from "./contents";
import styles from "./report.module.css";

const LAST_MESSAGES = 6;
const MOST_NAMED_HOSTS = 4;
/** As in distroml/cli/report/record/: the most hosts of a small run, and those whose message is odd in a large one. */
const [FEW_HOSTS, MOST_ODD_HOSTS] = [16, 2];

const named = (hosts: readonly string[]) =>
  hosts.length > MOST_NAMED_HOSTS ? plural(hosts.length, "host") : hosts.join(", ");

/** A card with what the launchers said. Only they can explain a run that ended without a verdict, as by Ctrl-C. */
export function Terminal({ run: { said, hosts } }: { run: Run }) {
  if (!said.length) return null;
  const isOdd = (message: Message) => hosts.length > FEW_HOSTS && message.hosts.length <= MOST_ODD_HOSTS;
  const odd = said.filter(isOdd).slice(-LAST_MESSAGES / 2);
  const usual = said.filter((message) => !odd.includes(message));
  const earlier = usual.slice(0, odd.length - LAST_MESSAGES);
  const show = (messages: readonly Message[]) =>
    messages.map((message, index) => (
      // biome-ignore lint/suspicious/noArrayIndexKey: the list never changes, and messages may be equal
      <div key={index} className={styles.message}>
        <span className="small soft" title={withZone(message.at)}>
          {toTheSecond(message.at)}
          {message.hosts.length < hosts.length && ` on ${named(message.hosts)}`}
        </span>
        <pre>{message.lines.join("\n")}</pre>
      </div>
    ));
  return (
    <Card title="What distroml-run said">
      <div className="stack tight pad">
        {show(odd)}
        {earlier.length > 0 && (
          <details>
            <summary className="small soft">{plural(earlier.length, "earlier message")}</summary>
            <div className="stack tight">{show(earlier)}</div>
          </details>
        )}
        {show(usual.slice(earlier.length))}
      </div>
    </Card>
  );
}
