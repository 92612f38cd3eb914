import { useLayoutEffect, useRef } from "react";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import { monthAndDay, timeFormat, toTheSecond } from "@/model/times";
import styles from "../charts.module.css";
import { type Look, useLook } from "../palette";
import { paint, themeColour } from "./paint";
import { MARGINS, type Picture } from "./picture";
import { xTicks } from "./ticks";

const FONT = "11.5px system-ui, sans-serif";
const toTheMinute = timeFormat({ timeStyle: "short" });

function timeLabel(time: number, spacingMs: number): string {
  const isMidnight = new Date(time).setHours(0, 0, 0, 0) === time;
  return (isMidnight ? monthAndDay : spacingMs < 60_000 ? toTheSecond : toTheMinute)(time);
}

function optionsOf(current: () => Picture, isTime: boolean, look: Look): uPlot.Options {
  const common = { stroke: themeColour("soft"), font: FONT, ticks: { show: false } };
  const ticksOf = (plot: uPlot) => xTicks(current().axis, current().range, plot.width - current().left);
  const x: uPlot.Axis = isTime
    ? {
        space: 90,
        values: (_plot, times, _axis, _space, spacing) =>
          times.map((time) => (time % 1000 ? null : timeLabel(time, spacing))),
      }
    : { splits: (plot) => ticksOf(plot).ticks, values: (plot) => ticksOf(plot).labels };
  return {
    width: 0,
    height: 0,
    ms: 1,
    padding: [MARGINS.top, MARGINS.right, 0, 0],
    legend: { show: false },
    cursor: { show: false },
    // The value axis goes from 0 to 1, because uPlot's ticks give up on very large and very narrow ranges.
    scales: { x: { time: isTime, range: () => [...current().range] }, y: { range: [0, 1] } },
    series: [{}, { paths: () => null, points: { show: false } }],
    axes: [
      {
        ...common,
        ...x,
        size: MARGINS.bottom,
        gap: 8,
        grid: { show: false },
        border: { show: true, stroke: themeColour("line"), width: 1 },
      },
      {
        ...common,
        size: () => current().left,
        gap: 8,
        grid: { stroke: themeColour("line"), width: 1 },
        splits: () => current().scale.ticks.map(current().scale.at),
        values: () => current().labels,
      },
    ],
    hooks: { draw: [(plot) => paint(plot, current(), look)] },
  };
}

export function Canvas({ picture, width, description }: { picture: Picture; width: number; description: string }) {
  const element = useRef<HTMLDivElement>(null);
  const shown = useRef(picture);
  const plot = useRef<{ instance: uPlot; kind: string }>(null);
  const look = useLook();

  useLayoutEffect(() => {
    if (!element.current || !width) return;
    shown.current = picture;
    const [kind, size] = [`${look} ${picture.axis}`, { width, height: picture.height }];
    const data: uPlot.AlignedData = [[...picture.range], [0, 1]];
    if (plot.current?.kind === kind) {
      plot.current.instance.setData(data);
      plot.current.instance.setSize(size);
    } else {
      plot.current?.instance.destroy();
      const options = optionsOf(() => shown.current, picture.axis === "time", look);
      plot.current = { instance: new uPlot({ ...options, ...size }, data, element.current), kind };
    }
  }, [picture, width, look]);

  useLayoutEffect(
    () => () => {
      plot.current?.instance.destroy();
      plot.current = null;
    },
    [],
  );

  return <div ref={element} className={styles.canvas} role="img" aria-label={description} />;
}
