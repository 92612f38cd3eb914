import type { ReactNode } from "react";

/** A quiet line below the main one. */
export function Note({ children }: { children: ReactNode }) {
  return <div className="small soft">{children}</div>;
}
