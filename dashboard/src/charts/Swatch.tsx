import styles from "./charts.module.css";
import { penOf, useLook } from "./palette";

/** A short line sample in the colour and dash pattern of a palette index. */
export function Swatch({ colour }: { colour: number }) {
  const pen = penOf(colour, useLook());
  return (
    <svg className={styles.swatch} aria-hidden="true">
      <path d="M0 5h18" stroke={pen.colour} strokeWidth={3} strokeDasharray={pen.dash.join(" ")} />
    </svg>
  );
}
