import { ago, dateAndTime, type Instant } from "@/model/format";

/** With its date, or with `relative` how long ago. */
export function Time({ at, relative = false }: { at: Instant | null | undefined; relative?: boolean }) {
  if (at == null) return "–";
  return (
    <time className="nowrap" dateTime={new Date(at).toISOString()} title={relative ? dateAndTime(at) : ago(at)}>
      {relative ? ago(at) : dateAndTime(at)}
    </time>
  );
}
