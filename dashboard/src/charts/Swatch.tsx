import styles from "./charts.module.css";
import { penOf, useLook } from "./palette";

/** A piece of the line with this number in the palette. */
export function Swatch({ colour }: { colour: number }) {
  const pen = penOf(colour, useLook());
  return (
    <svg className={styles.swatch} aria-hidden="true">
      <path d="M0 5h18" stroke={pen.colour} strokeWidth={3} strokeDasharray={pen.dash.join(" ")} />
    </svg>
  );
}
