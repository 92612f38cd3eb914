import { ago } from "@/model/format";
import { IS_REPORT } from "@/model/setting";
import { dateAndTime, type Instant, withZone } from "@/model/times";

/** A timestamp, shown as date and time, or with `relative` as how long ago it was. */
export function Time({ at, relative = false }: { at: Instant | null | undefined; relative?: boolean }) {
  if (at == null) return "–";
  return (
    <time
      className="nowrap"
      dateTime={new Date(at).toISOString()}
      title={relative || IS_REPORT ? withZone(at) : `${withZone(at)}, ${ago(at)}`}
    >
      {relative ? ago(at) : dateAndTime(at)}
    </time>
  );
}
