import type { ReactNode } from "react";

/** A secondary line of small, muted text. */
export function Note({ children }: { children: ReactNode }) {
  return <div className="small soft">{children}</div>;
}
