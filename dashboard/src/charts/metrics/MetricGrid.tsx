import { memo, useCallback, useMemo, useState } from "react";
import { count } from "@/model/format";
import { Empty, Panel } from "@/ui/Card";
import { HEIGHTS, MetricChart } from "./MetricChart";
import styles from "./metrics.module.css";
import { groupsOf, matching } from "./model/groups";
import { listText, toggle } from "./model/view";
import { useSetting } from "./setting";

/** The size above which a group starts collapsed, because it would push the following groups too far down. */
const MAX_OPEN = 24;
/** The margin around the viewport within which charts are drawn, so that they are ready when scrolled into view. */
const AHEAD = "250px";
/** The number of charts up to which all are drawn even off screen, for printing and for screen readers. */
const FEW = 12;

interface Props {
  names: readonly string[];
  /** The callback that enlarges a metric's chart. Its identity must be stable across renders. */
  onChoose(name: string): void;
}

/** A grouped grid of charts for the metrics that match the search. Only charts in view are fetched and drawn. */
export function MetricGrid({ names, onChoose }: Props) {
  const { view, change } = useSetting();
  const groups = useMemo(() => {
    const found = new Set(matching(names, view.search));
    const all = groupsOf(names).map((group) => ({ ...group, names: group.names.filter((name) => found.has(name)) }));
    return all.filter((group) => group.names.length);
  }, [names, view.search]);
  if (!groups.length) {
    return (
      <Panel>
        <Empty>No metric matches “{view.search}”. Try fewer words.</Empty>
      </Panel>
    );
  }
  const eager = groups.flatMap((group) => group.names).length <= FEW;
  return groups.map(({ prefix, names }, i) => {
    const id = prefix || "-";
    const opens = i === 0 || names.length <= MAX_OPEN || view.search !== "";
    const isOpen = opens !== view.toggled.includes(id);
    return (
      <div key={id} className="stack tight">
        <h2 className={styles.group}>
          <button
            type="button"
            aria-expanded={isOpen}
            onClick={() => change?.({ toggled: listText(toggle(view.toggled, id)) }, { replace: true })}
          >
            <span>{prefix.slice(0, -1) || "General"}</span> <span className="soft small">{count(names.length)}</span>
          </button>
        </h2>
        {isOpen && (
          <div className={styles.grid}>
            {names.map((name) => (
              <Tile key={name} name={name} eager={eager} onChoose={onChoose} />
            ))}
          </div>
        )}
      </div>
    );
  });
}

const Tile = memo(function Tile({
  name,
  eager,
  onChoose,
}: {
  name: string;
  eager: boolean;
  onChoose: Props["onChoose"];
}) {
  const [isNear, setNear] = useState(false);
  const ref = useCallback((element: HTMLElement | null) => {
    if (!element) return;
    const observer = new IntersectionObserver((entries) => setNear(entries.at(-1)?.isIntersecting ?? false), {
      rootMargin: AHEAD,
    });
    observer.observe(element);
    return () => observer.disconnect();
  }, []);
  return (
    <div ref={ref} className={styles.tile}>
      <h3>
        <button type="button" title={`Enlarge ${name}`} onClick={() => onChoose(name)}>
          {name}
        </button>
      </h3>
      {eager || isNear ? (
        <MetricChart metric={name} size="small" />
      ) : (
        <div className={styles.away} style={{ height: HEIGHTS.small }} />
      )}
    </div>
  );
});
