import { ago } from "@/model/format";
import { dateAndTime, type Instant, withZone } from "@/model/times";

/** With its date, or with `relative` how long ago. */
export function Time({ at, relative = false }: { at: Instant | null | undefined; relative?: boolean }) {
  if (at == null) return "–";
  return (
    <time
      className="nowrap"
      dateTime={new Date(at).toISOString()}
      title={relative ? withZone(at) : `${withZone(at)}, ${ago(at)}`}
    >
      {relative ? ago(at) : dateAndTime(at)}
    </time>
  );
}
