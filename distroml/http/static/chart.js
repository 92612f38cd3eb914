// Curves of one metric over the steps, of one run or of several.

import { el, show } from "./dom.js";
import { count, figure, joined } from "./format.js";
import { empty, note } from "./widgets.js";

const [HEIGHT, LEFT, RIGHT, TOP, BOTTOM] = [290, 52, 20, 12, 264];
/** The stylesheet has a colour and a dash pattern for this many. */
export const MAX_CURVES = 8;

const isFinitePoint = ([, value]) => Number.isFinite(value);

/** A piece of the curve with this index, for a legend. */
export function swatch(index) {
  return el(
    "svg",
    { class: `swatch series-${index}`, "aria-hidden": true },
    el("path", { class: "curve", d: "M0 5h26" }),
  );
}

/**
 * Returns its element, and `draw`, which takes: `metric`; `curves`, each with `points` and, if there are several, a
 * `name`; `whenEmpty`, a text; and optionally the steps of `failures` and `checkpoints`, and a `remark`.
 */
export function chart(signal) {
  const element = el("div", { class: "chart" });
  let data = null,
    pointerX = null;
  const redraw = () => data && show(element, picture(data, element.clientWidth || 600, pointerX));
  element.addEventListener("pointermove", (event) => {
    pointerX = event.clientX - element.getBoundingClientRect().left;
    redraw();
  });
  element.addEventListener("pointerleave", () => {
    pointerX = null;
    redraw();
  });
  addEventListener("resize", redraw, { signal });
  return {
    element,
    draw(fresh) {
      data = fresh;
      redraw();
    },
  };
}

function picture({ metric, curves, whenEmpty, failures = [], checkpoints = [], remark }, width, pointerX) {
  const points = curves.flatMap((curve) => curve.points);
  if (!points.length) return empty(whenEmpty);
  if (!points.some(isFinitePoint)) {
    const [step, value] = points.at(-1);
    return empty(`No value is a finite number; the newest is ${figure(value)} at step ${count(step)}.`);
  }
  const scale = scaleOf(points, width);
  const inside = (step) => step >= scale.first && step <= scale.last;
  const pointed = pointerX === null ? null : readout(curves, scale, pointerX);
  const svg = el(
    "svg",
    { height: HEIGHT, role: "img", "aria-label": describe(metric, curves, scale) },
    axes(scale),
    curves.map((curve, i) =>
      el(
        "g",
        { class: `series-${i}` },
        stretchesOf(curve.points).map((stretch) => line(stretch, scale)),
      ),
    ),
    failures.filter(inside).map((step) => upright("failure", scale.x(step))),
    checkpoints
      .filter(inside)
      .map((step) => el("circle", { class: "checkpoint", cx: scale.x(step), cy: BOTTOM, r: 3.5 })),
    pointed?.marks,
  );
  const legend = joined(
    remark,
    !points.every(isFinitePoint) && "bar at the top: NaN or infinite",
    failures.length && "dashed: a failure",
    checkpoints.length && "dot: a committed checkpoint",
  );
  return [svg, note(legend), pointed?.tip];
}

function describe(metric, curves, { first, last }) {
  const ends = ({ name = "", points }) =>
    `${name} first ${figure(points[0]?.[1])}, newest ${figure(points.at(-1)?.[1])}`.trim();
  return `${metric} from step ${first} to ${last}: ${curves.map(ends).join("; ")}`;
}

const rangeOf = (numbers) =>
  numbers.reduce(([low, high], n) => [Math.min(low, n), Math.max(high, n)], [Infinity, -Infinity]);

function scaleOf(points, width) {
  const [first, last] = rangeOf(points.map(([step]) => step));
  const [least, most] = rangeOf(points.filter(isFinitePoint).map(([, value]) => value));
  const room = (most - least) * 0.06 || Math.abs(most) * 0.1 || 1;
  const [low, high] = [least >= 0 ? Math.max(0, least - room) : least - room, most + room];
  const x = (step) => LEFT + ((width - LEFT - RIGHT) * (step - first)) / (last - first || 1);
  const y = (value) => (Number.isFinite(value) ? BOTTOM - (BOTTOM - TOP) * ((value - low) / (high - low) || 0) : TOP);
  return { first, last, low, high, width, x, y };
}

/** About `wanted` round numbers from `low` to `high`. */
function ticks(low, high, wanted) {
  const rough = (high - low) / wanted || 1;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * [1, 2, 5, 10].find((factor) => factor * power >= rough);
  const first = Math.ceil(low / step);
  // Counted, not added up: a step may be too small to change a large value.
  return Array.from({ length: wanted + 1 }, (_, i) => (first + i) * step).filter((at) => at <= high + step / 1e6);
}

function axes({ first, last, low, high, width, x, y }) {
  const values = ticks(low, high, 6).map((at) => [
    el("line", { class: "grid", x1: LEFT, x2: width - RIGHT, y1: y(at), y2: y(at) }),
    el("text", { x: LEFT - 8, y: y(at) + 4, "text-anchor": "end" }, figure(Number(at.toPrecision(6)))),
  ]);
  const steps = ticks(first, last, Math.max(2, width / 90)).filter(Number.isInteger);
  return el(
    "g",
    {},
    values,
    el("text", { x: 0, y: HEIGHT - 7 }, "step"),
    steps.map((at) => el("text", { x: x(at), y: HEIGHT - 7, "text-anchor": "middle" }, count(at))),
  );
}

/** Parts of a series whose values are all finite, or all not. */
function stretchesOf(points) {
  const stretches = [];
  points.forEach((point, i) => {
    if (!i || isFinitePoint(point) !== isFinitePoint(points[i - 1])) stretches.push([]);
    stretches.at(-1).push(point);
  });
  return stretches;
}

function line(stretch, scale) {
  const finite = isFinitePoint(stretch[0]);
  if (finite && stretch.length === 1) return spot(stretch[0], scale);
  const corners = stretch.map(([step, value]) => `${scale.x(step).toFixed(1)} ${scale.y(value).toFixed(1)}`);
  return el("path", { class: finite ? "curve" : "not-finite", d: `M${corners.join("L")}h.1` });
}

const spot = ([step, value], { x, y }) => el("circle", { class: "spot", cx: x(step), cy: y(value), r: 4.5 });

const upright = (kind, x) => el("line", { class: kind, x1: x, x2: x, y1: TOP, y2: BOTTOM });

/** The point of each curve that is nearest to the pointer, marked and in words. */
function readout(curves, scale, pointerX) {
  const distance = ([step]) => Math.abs(scale.x(step) - pointerX);
  const marks = [],
    lines = [];
  curves.forEach(({ name, points }, i) => {
    if (!points.length) return;
    const point = points.reduce((best, one) => (distance(one) < distance(best) ? one : best));
    marks.push(el("g", { class: `series-${i}` }, spot(point, scale)));
    lines.push(el("div", {}, swatch(i), joined(`step ${count(point[0])}: ${figure(point[1])}`, name)));
  });
  return { marks, tip: el("div", { class: `tip num ${pointerX > scale.width / 2 ? "left" : ""}` }, lines) };
}
