import type { ReactNode } from "react";
import { Progress } from "@/ui/Status";
import { NEARLY_FULL, wholePercent } from "./nodes";
import styles from "./nodes.module.css";

interface Props {
  label: string;
  share: number | null;
  /** Whether being nearly full is bad, as it is for memory and disks. */
  warns?: boolean;
  /** The text above the bar; by default the percentage. */
  children?: ReactNode;
}

/** A usage bar with its value above it. */
export function Meter({ label, share, warns = false, children }: Props) {
  if (share === null) return <span className="soft">–</span>;
  return (
    <div className={styles.meter}>
      {children ?? wholePercent(share)}
      <Progress label={label} value={share} tone={warns && share > NEARLY_FULL ? "bad" : "go"} />
    </div>
  );
}
