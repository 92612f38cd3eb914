import { type KeyboardEvent, useState } from "react";
import { Link } from "react-router";
import { to } from "@/model/addresses";
import { joined } from "@/model/format";
import { Card } from "@/ui/Card";
import { Choice } from "@/ui/Tabs";
import { useAddress } from "@/ui/useAddress";
import { cellAfter, SHADES, shadeOf } from "./heat";
import styles from "./heat.module.css";
import { chosen, type Host, isGone, isTroubled, MEASURES, remarksOn, shareOf, wholePercent } from "./nodes";

/** A square for each node. It is one stop for the Tab key; the arrow keys move within it. */
export function HeatMap({ hosts }: { hosts: readonly Host[] }) {
  const [query, change] = useAddress();
  const measure = chosen(MEASURES, query.get("by"));
  const [focused, setFocused] = useState<string | null>(null);
  const [pointed, setPointed] = useState<string | null>(null);
  const named = (name: string | null) => hosts.find(({ node }) => node.name === name);
  const [stop, shown] = [named(focused) ?? hosts[0], named(pointed ?? focused)];

  function move(event: KeyboardEvent<HTMLElement>, from: number) {
    const grid = event.currentTarget.closest("ul");
    if (!grid || event.altKey || event.metaKey) return;
    const columns = getComputedStyle(grid).gridTemplateColumns.split(" ").length;
    const next = cellAfter(event.key, from, hosts.length, columns);
    if (next === null) return;
    event.preventDefault();
    setPointed(null);
    grid.querySelectorAll("a")[next]?.focus();
  }

  return (
    <Card
      title="Heat map"
      controls={<Choice label="Colour by" options={MEASURES} value={measure} onChange={(by) => change({ by })} />}
    >
      <div className="pad stack tight">
        <ul className={styles.grid} aria-label="Nodes; the arrow keys move" onPointerLeave={() => setPointed(null)}>
          {hosts.map((host, index) => {
            const { name, status } = host.node;
            const share = shareOf(host.node, measure);
            const value = share === null ? "not known" : wholePercent(share);
            const troubled = isTroubled(host);
            return (
              <li key={name}>
                <Link
                  to={to.node(name)}
                  className={styles.cell}
                  data-shade={isGone(host.node) ? status : share === null ? "unknown" : shadeOf(share)}
                  data-troubled={troubled && !isGone(host.node)}
                  aria-label={`${name}: ${isGone(host.node) ? status.toLowerCase() : value}${troubled ? ", has a problem" : ""}`}
                  tabIndex={host === stop ? 0 : -1}
                  onFocus={() => setFocused(name)}
                  onPointerMove={() => setPointed(name)}
                  onKeyDown={(event) => move(event, index)}
                />
              </li>
            );
          })}
        </ul>
        <p className={styles.readout}>
          {shown ? <Readout host={shown} /> : "Point at a node, or move with the arrow keys."}
        </p>
        <Legend />
      </div>
    </Card>
  );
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
