import type { ReactNode } from "react";
import { plural } from "@/model/format";
import { Choice } from "@/ui/Tabs";
import styles from "./metrics.module.css";
import { MAX_SMOOTHING } from "./model/view";
import { useSetting } from "./setting";

const AXES = [
  ["step", "Step"],
  ["elapsed", "Elapsed"],
  ["time", "Time"],
] as const;
const SCALES = [
  ["linear", "Linear"],
  ["log", "Log"],
] as const;

export function MetricSearch({ among }: { among: number }) {
  const { view, change } = useSetting();
  return (
    <input
      type="search"
      className={styles.search}
      aria-label="Search metrics"
      placeholder={`Search ${plural(among, "metric")}`}
      value={view.search}
      onChange={(event) => change?.({ q: event.target.value, toggled: null }, { replace: true })}
    />
  );
}

/** The controls for all charts of a page, placed between the page's own controls `first` and `children`. */
export function Toolbar({ first, children }: { first?: ReactNode; children?: ReactNode }) {
  const { view, change } = useSetting();
  return (
    <div className={styles.toolbar}>
      {first}
      <Choice
        label="Horizontal axis"
        options={AXES}
        value={view.axis}
        onChange={(axis) => axis !== view.axis && change?.({ x: axis === "step" ? null : axis, from: null, to: null })}
      />
      <Choice
        label="Scale"
        options={SCALES}
        value={view.log ? "log" : "linear"}
        onChange={(scale) => change?.({ scale: scale === "log" ? scale : null })}
      />
      <label className={styles.smoothing}>
        Smoothing
        <input
          type="range"
          max={MAX_SMOOTHING}
          value={view.smoothing}
          onChange={(event) => change?.({ smooth: event.target.valueAsNumber || null }, { replace: true })}
        />
      </label>
      <span className="grow" />
      {view.range && (
        <button type="button" onClick={() => change?.({ from: null, to: null })}>
          Reset zoom
        </button>
      )}
      {children}
    </div>
  );
}

export const HOW_TO_ZOOM = "Drag in a chart to zoom. By keyboard: arrows read values, + and − zoom, 0 shows all.";
