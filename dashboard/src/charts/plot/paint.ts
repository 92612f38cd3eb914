// Draws lines and marks on the canvas. uPlot's own series need the same x for all lines, and treat NaN as a number.

import type uPlot from "uplot";
import { isNumber, type Line, touches } from "../line";
import { type Look, penOf } from "../palette";
import { isDrawable, type Picture, shareOf } from "./picture";

/** The number of points up to which a line shows a dot for each. */
const FEW_POINTS = 24;
const MANY_LINES = 8;

export const themeColour = (name: string) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);

export function paint({ ctx, bbox }: uPlot, picture: Picture, look: Look) {
  const { range, scale, log, lines, marks, highlight } = picture;
  const unit = devicePixelRatio;
  const [top, bottom] = [bbox.top, bbox.top + bbox.height];
  const xOf = (x: number) => bbox.left + bbox.width * shareOf(x, range);
  // A canvas drops a path with a point that is very far away.
  const yOf = (y: number) => bottom - bbox.height * Math.max(-1000, Math.min(1000, scale.at(y)));

  function pen(colour: string, width: number, alpha = 1, dash: number[] = []) {
    Object.assign(ctx, { strokeStyle: colour, fillStyle: colour, lineWidth: width * unit, globalAlpha: alpha });
    ctx.setLineDash(dash.map((length) => length * unit));
  }

  function dot(path: Path2D, x: number, y: number, radius: number) {
    path.moveTo(x, y);
    path.arc(x, y, radius * unit, 0, 2 * Math.PI);
  }

  function curve(xs: Line["x"], ys: Line["y"]) {
    const [path, dots] = [new Path2D(), new Path2D()];
    xs.forEach((x, i) => {
      const y = ys[i];
      if (!isDrawable(y, log)) return;
      const continues = isDrawable(ys[i - 1], log);
      if (continues) path.lineTo(xOf(x), yOf(y));
      else path.moveTo(xOf(x), yOf(y));
      if (xs.length <= FEW_POINTS || !(continues || isDrawable(ys[i + 1], log))) dot(dots, xOf(x), yOf(y), 2.5);
    });
    ctx.stroke(path);
    ctx.fill(dots);
  }

  function notFinite({ x: xs, y: ys }: Line) {
    const path = new Path2D();
    xs.forEach((x, i) => {
      const y = ys[i];
      if (y == null || isNumber(y)) return;
      const next = ys[i + 1] == null || isNumber(ys[i + 1]) ? x : (xs[i + 1] ?? x);
      path.rect(xOf(x) - 2 * unit, y === -Infinity ? bottom - 5 * unit : top, xOf(next) - xOf(x) + 4 * unit, 5 * unit);
    });
    ctx.fill(path);
  }

  ctx.save();
  ctx.beginPath();
  ctx.rect(bbox.left - 4 * unit, top - 4 * unit, bbox.width + 8 * unit, bbox.height + 8 * unit);
  ctx.clip();
  ctx.lineJoin = "round";
  const [bad, ok, warn] = [themeColour("bad"), themeColour("ok"), themeColour("warn")];
  for (const { x, until, kind } of marks.filter((mark) => touches(mark, range))) {
    const path = new Path2D();
    if (until !== undefined) {
      const [left, right] = [xOf(Math.max(x, range[0])), xOf(Math.min(until, range[1]))];
      if (kind === "rollback") pen(bad, 1, 0.1);
      else pen(themeColour("soft"), 1, 0.3);
      ctx.fillRect(left - 1.5 * unit, top, right - left + 3 * unit, bbox.height);
    } else if (kind === "checkpoint") {
      pen(ok, 1);
      dot(path, xOf(x), bottom, 3);
      ctx.fill(path);
    } else {
      // A chosen step is a band, since a line would hide a spike at it.
      if (kind === "chosen") pen(warn, 8, 0.25);
      else if (kind === "anomaly") pen(warn, 1.5, 1, [1.5, 3]);
      else pen(bad, 1.25, 0.85, [4, 4]);
      path.moveTo(xOf(x), top);
      path.lineTo(xOf(x), bottom);
      ctx.stroke(path);
    }
  }
  const numbered = lines.map((line, i) => ({ line, number: line.colour ?? i }));
  const hasHighlight = numbered.some(({ number }) => number === highlight);
  numbered.sort((a, b) => Number(a.number === highlight) - Number(b.number === highlight));
  for (const { line, number } of numbered) {
    const { colour, dash } = penOf(number, look);
    const alpha = hasHighlight && number !== highlight ? 0.16 : 1;
    if (line.smooth) {
      pen(colour, 1, alpha * (lines.length > MANY_LINES ? 0.15 : 0.28));
      curve(line.x, line.y);
    }
    const isDense = lines.length > MANY_LINES || (!line.smooth && line.x.length * unit > bbox.width);
    pen(colour, number === highlight ? 2.5 : isDense ? 1.2 : 1.6, alpha, dash);
    curve(line.x, line.smooth ?? line.y);
    pen(lines.length > 1 ? colour : bad, 1, alpha);
    notFinite(line);
  }
  ctx.restore();
}
