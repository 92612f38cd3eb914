import { useEffect } from "react";
import { count, plural } from "@/model/format";
import styles from "./table.module.css";
import { useView } from "./useView";
import { PAGE_SIZE } from "./view";

/** The table's pagination controls. `isCurrent` is false while `total` is still from the previous view. */
export function Pager({ total, noun, isCurrent }: { total: number; noun: string; isCurrent: boolean }) {
  const { view, change } = useView();
  const last = Math.ceil(total / PAGE_SIZE);
  const isBeyond = isCurrent && view.page > last;

  // Go back to the last page if this one no longer exists, as when its runs were removed.
  useEffect(() => {
    if (isBeyond) change({ page: last > 1 ? last : null }, { replace: true });
  }, [isBeyond, last, change]);

  function turn(page: number) {
    change({ page: page > 1 ? page : null });
    scrollTo(0, 0);
  }

  if (last <= 1) return null;
  const turns = [
    ["First", 1],
    ["Previous", view.page - 1],
    ["Next", view.page + 1],
    ["Last", last],
  ] as const;
  return (
    <nav className={styles.foot} aria-label="Pages of the table">
      <span className="grow nowrap">
        {count((view.page - 1) * PAGE_SIZE + 1)}–{count(Math.min(view.page * PAGE_SIZE, total))} of{" "}
        {plural(total, noun)}
      </span>
      {turns.map(([name, page]) => (
        <button
          key={name}
          type="button"
          disabled={page === view.page || page < 1 || page > last}
          onClick={() => turn(page)}
        >
          {name}
        </button>
      ))}
    </nav>
  );
}
