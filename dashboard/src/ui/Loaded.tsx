import type { ReactNode } from "react";
import { isFinal } from "@/api/errors";
import { Empty } from "./Card";
import { Problem } from "./Notice";

interface Props<T> {
  query: { data: T | undefined; error: unknown };
  children(data: T): ReactNode;
}

/** A query's data, error or loading state. Data stays while the node is unavailable; the header then shows its age. */
export function Loaded<T>({ query: { data, error }, children }: Props<T>) {
  if (data !== undefined && !isFinal(error)) return children(data);
  if (error) return <Problem error={error} />;
  return (
    <div aria-busy="true">
      <Empty>Loading…</Empty>
    </div>
  );
}
