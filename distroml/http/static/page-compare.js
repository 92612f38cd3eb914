// Runs side by side. The address has all that is chosen, so it can be passed on.

import { poll, request } from "./api.js";
import { MAX_CURVES, chart, swatch } from "./chart.js";
import { el, show } from "./dom.js";
import { count, duration, figure, plural } from "./format.js";
import { chooseMetric, isDone, numbersOf, pointsOf, standing } from "./model.js";
import { card, empty, forScreenReaders, jobLink, labels, pill, setTitle, table, tabs } from "./widgets.js";

const MAX_POINTS = 600;
const REFRESH_MS = 5000;

export function comparePage({ root, signal, query }) {
  const ids = [...new Set((query.get("runs") ?? "").split(",").filter(Boolean))];
  setTitle("Compare runs");
  root.append(el("a", { href: "#/", class: "soft small" }, "← Cluster"), el("h1", {}, "Compare runs"));
  if (!ids.length || ids.length > MAX_CURVES) {
    root.append(el("div", { class: "card" }, empty(`Select 2 to ${MAX_CURVES} runs in the list of jobs.`)));
    return;
  }
  const [problemBox, choice, legend, parameters, plot] = [
    el("div"),
    el("div"),
    el("div"),
    el("div", { class: "stack" }),
    chart(signal),
  ];
  const curvesCard = card("Metrics", choice, el("div", { class: "pad" }, plot.element), legend);
  let wanted = query.get("metric"),
    names = [];
  curvesCard.hidden = true;
  root.append(problemBox, curvesCard, parameters);

  function choose(name) {
    wanted = name;
    history.replaceState(null, "", `#/compare?runs=${ids.join(",")}&metric=${encodeURIComponent(name)}`);
    reload();
  }

  async function load() {
    // Only the curves that are shown are fetched, and which metrics there are is not known at first.
    if (!names.length) names = (await compare(ids, { max_points: 0 })).metric_names;
    const name = chooseMetric(names, wanted);
    const comparison = await compare(ids, { metrics: name && [name], max_points: MAX_POINTS });
    const {
      runs,
      metrics: [metric],
    } = comparison;
    const curves = runs.map((run, i) => ({
      name: run.name,
      points: metric?.runs[i] ? pointsOf(metric.runs[i].curve) : [],
    }));
    names = comparison.metric_names;
    curvesCard.hidden = false;
    show(choice, tabs("Metric", names, metric?.name, choose));
    plot.draw({ metric: metric?.name, curves, whenEmpty: "None of these runs has reported a metric." });
    show(legend, runTable(runs, metric));
    show(parameters, differing(comparison), common(comparison));
    return !runs.every(isDone);
  }
  const reload = poll(load, { signal, problemBox, everyMs: REFRESH_MS });
}

const compare = (ids, options) => request("POST", "/api/experiments/compare", { body: { run_ids: ids, ...options } });

function runTable(runs, metric) {
  const rows = runs.map((run, index) => {
    const values = metric?.runs[index];
    return { ...run, index, values: numbersOf(values, values?.not_finite) };
  });
  const columns = [
    [forScreenReaders("Curve"), (run) => swatch(run.index), "choose"],
    ["Run", (run) => [jobLink(run), labels(run)], "text"],
    metric && [`Last ${metric.name}`, (run) => figure(run.values.final), "right"],
    metric && [
      metric.best_is === "min" ? "Lowest" : "Highest",
      (run) => [run.run_id === metric.best_run && pill("best", "ok"), " ", figure(run.values.best)],
      "right",
    ],
    ["Steps", (run) => count(run.step), "right"],
    ["Duration", (run) => duration(run.duration_s), "right"],
    ["Project", (run) => run.project],
    ["Status", (run) => pill(standing(run))],
  ];
  return table("Runs", columns, rows);
}

const NAME_COLUMN = ["Parameter", ([name]) => name, "text"];

/** Never rounded: two values that differ must look different. */
const valueOf = (value) => el("span", { class: "mono" }, String(value ?? "–"));

function differing({ runs, differing_params: parameters }) {
  const [title, rows] = ["Parameters that differ", Object.entries(parameters)];
  const columns = runs.map((run, i) => [[swatch(i), run.name], ([, values]) => valueOf(values[i]), "text"]);
  return card(
    title,
    null,
    rows.length ? table(title, [NAME_COLUMN, ...columns], rows) : empty("These runs have the same parameters."),
  );
}

function common({ common_params: parameters }) {
  const rows = Object.entries(parameters);
  const columns = [NAME_COLUMN, ["Value", ([, value]) => valueOf(value), "text"]];
  return (
    rows.length > 0 &&
    el(
      "details",
      { class: "card" },
      el("summary", {}, `${plural(rows.length, "parameter")} in common`),
      table("Parameters in common", columns, rows),
    )
  );
}
