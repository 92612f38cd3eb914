import { type KeyboardEvent, memo, useCallback, useState } from "react";
import { to } from "@/model/addresses";
import { joined } from "@/model/format";
import { Card } from "@/ui/Card";
import { Choice } from "@/ui/Tabs";
import { useAddress } from "@/ui/useAddress";
import { cellAfter, SHADES, shadeOf } from "./heat";
import styles from "./heat.module.css";
import {
  chosen,
  type Host,
  isGone,
  isTroubled,
  MEASURES,
  type Measure,
  remarksOn,
  shareOf,
  wholePercent,
} from "./nodes";

/** A heat map with a square for each node. The grid is a single tab stop; the arrow keys move within it. */
export function HeatMap({ hosts }: { hosts: readonly Host[] }) {
  const [query, change] = useAddress();
  const measure = chosen(MEASURES, query.get("by"));
  const [focused, setFocused] = useState<string | null>(null);
  const [pointed, setPointed] = useState<string | null>(null);
  const focus = useCallback((name: string) => {
    setFocused(name);
    setPointed(null);
  }, []);
  const named = (name: string | null) => hosts.find(({ node }) => node.name === name);
  const [stop, shown] = [named(focused) ?? hosts[0], named(pointed ?? focused)];

  return (
    <Card
      title="Heat map"
      controls={<Choice label="Colour by" options={MEASURES} value={measure} onChange={(by) => change({ by })} />}
    >
      <div className="pad stack tight">
        <ul className={styles.grid} aria-label="Nodes; the arrow keys move" onPointerLeave={() => setPointed(null)}>
          {hosts.map((host) => (
            <Cell
              key={host.node.name}
              host={host}
              measure={measure}
              isStop={host === stop}
              onFocus={focus}
              onPoint={setPointed}
            />
          ))}
        </ul>
        <p className={styles.readout}>
          {shown ? <Readout host={shown} /> : "Point at a node, or move with the arrow keys."}
        </p>
        <Legend />
      </div>
    </Card>
  );
}

interface CellProps {
  host: Host;
  measure: Measure;
  isStop: boolean;
  onFocus(name: string): void;
  onPoint(name: string): void;
}

/** One node's square. Memoized, and not a router `Link`, so that a key press does not rerender a thousand squares. */
const Cell = memo(function Cell({ host, measure, isStop, onFocus, onPoint }: CellProps) {
  const { node } = host;
  const share = shareOf(node, measure);
  const value = isGone(node) ? node.status.toLowerCase() : share === null ? "not known" : wholePercent(share);
  const troubled = !isGone(node) && isTroubled(host);
  return (
    <li>
      <a
        href={`#${to.node(node.name)}`}
        className={styles.cell}
        data-shade={isGone(node) ? node.status : share === null ? "unknown" : shadeOf(share)}
        data-troubled={troubled}
        tabIndex={isStop ? 0 : -1}
        onFocus={() => onFocus(node.name)}
        onPointerMove={() => onPoint(node.name)}
        onKeyDown={move}
      >
        <span className="unseen">{`${node.name}: ${value}${troubled ? ", has a problem" : ""}`}</span>
      </a>
    </li>
  );
});

function move(event: KeyboardEvent<HTMLAnchorElement>) {
  const grid = event.currentTarget.closest("ul");
  if (!grid || event.altKey || event.metaKey) return;
  const cells = [...grid.querySelectorAll("a")];
  const columns = getComputedStyle(grid).gridTemplateColumns.split(" ").length;
  const next = cellAfter(event.key, cells.indexOf(event.currentTarget), cells.length, columns);
  if (next === null) return;
  event.preventDefault();
  cells[next]?.focus();
}

function Readout({ host }: { host: Host }) {
  const loads = MEASURES.map(([measure, name]) => {
    const share = shareOf(host.node, measure);
    return share !== null && `${name} ${wholePercent(share)}`;
  });
  return (
    <>
      <strong>{host.node.name}</strong> {joined(host.node.status.toLowerCase(), ...loads, remarksOn(host)[0]?.text)}
    </>
  );
}

function Legend() {
  const shades = Array.from({ length: SHADES + 1 }, (_, shade) => shade);
  return (
    <div className={styles.legend} aria-hidden="true">
      <span>
        0
        {shades.map((shade) => (
          <i key={shade} className={styles.cell} data-shade={shade} />
        ))}
        100 %
      </span>
      <span>
        <i className={styles.cell} data-shade={0} data-troubled="true" /> has a problem
      </span>
      <span>
        <i className={styles.cell} data-shade="LOST" /> lost
      </span>
      <span>
        <i className={styles.cell} data-shade="LEFT" /> left
      </span>
      <span>
        <i className={styles.cell} data-shade="unknown" /> not known
      </span>
    </div>
  );
}
