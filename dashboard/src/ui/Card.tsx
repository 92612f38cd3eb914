import type { ReactNode } from "react";
import styles from "./ui.module.css";

/** A titled section of a page. Its content has no padding, so that a table can fill it; add the class `pad`. */
export function Card({ title, controls, children }: { title: string; controls?: ReactNode; children: ReactNode }) {
  return (
    <section className={styles.card} aria-label={title}>
      <div className={styles.cardHead}>
        <h2>{title}</h2>
        <span className="grow" />
        {controls}
      </div>
      {children}
    </section>
  );
}

/** A card without a title. */
export function Panel({ children }: { children: ReactNode }) {
  return <div className={`${styles.card} pad`}>{children}</div>;
}

/** A placeholder for an empty list, which says why it is empty and what to do. */
export function Empty({ children }: { children: ReactNode }) {
  return <p className={styles.empty}>{children}</p>;
}
