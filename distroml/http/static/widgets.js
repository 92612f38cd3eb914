// What several pages are made of.

import { byId, clean, el, show } from "./dom.js";
import { TONE } from "./model.js";

export const pill = (status, tone = TONE[status] ?? "") => el("span", { class: `pill ${tone}` }, status.toLowerCase());

export const empty = (...text) => el("div", { class: "empty" }, text);

export const note = (text) => (text ? el("div", { class: "small soft num" }, text) : null);

export const problem = (text) => el("div", { class: "alert", role: "alert" }, text);

export const spacer = () => el("span", { class: "grow" });

export const button = (label, onclick, attributes = {}) =>
  el("button", { type: "button", "data-key": label, onclick, ...attributes }, label);

export function card(title, controls, ...body) {
  return el(
    "section",
    { class: "card", "aria-label": title },
    el("div", { class: "head" }, el("h2", {}, title), spacer(), controls),
    body,
  );
}

/** Each column is [heading, function from an item to its cell's content, classes of the cells], or false. */
export function table(label, columns, items, rowAttributes = () => ({})) {
  const shown = columns.filter(Boolean);
  const headings = shown.map(([heading, , classes]) => el("th", { scope: "col", class: classes }, heading));
  const cells = (item) => shown.map(([, content, classes]) => el("td", { class: classes }, content(item)));
  const rows = items.map((item) => el("tr", rowAttributes(item), cells(item)));
  return el(
    "div",
    { class: "scroll" },
    el("table", { "aria-label": label }, el("thead", {}, el("tr", {}, headings)), el("tbody", {}, rows)),
  );
}

export const forScreenReaders = (text) => el("span", { class: "unseen" }, text);

/** One button for each of `values`, of which `chosen` is pressed. */
export function tabs(label, values, chosen, choose, nameOf = String) {
  if (!values.length) return null;
  const tab = (value) => button(nameOf(value), () => choose(value), { "aria-pressed": value === chosen });
  return el("div", { class: "tabs", role: "group", "aria-label": label }, values.map(tab));
}

export function progressBar(job) {
  // A run may be complete before its last step: by early stopping, or since its time was over.
  const value = job.status === "COMPLETED" ? 1 : job.total_steps ? job.step / job.total_steps : 0;
  return el("progress", { class: TONE[job.status], value, "aria-label": "Progress" });
}

/** The group and the tags of a job. */
export function labels({ group, tags }) {
  const texts = Object.entries(tags ?? {}).map(([name, value]) => (value ? `${name}=${value}` : name));
  if (group) texts.unshift(`group: ${group}`);
  return (
    texts.length > 0 &&
    el(
      "div",
      { class: "tags" },
      texts.map((text) => el("span", { title: text }, text)),
    )
  );
}

/** Each of `all` is [name, value, what follows it in small letters], or something false. */
export function tileList(all) {
  const tile = ([name, value, more]) =>
    el("div", {}, el("dt", {}, name), el("dd", {}, value, el("span", { class: "more" }, more)));
  return el("dl", { class: "tiles num" }, all.filter(Boolean).map(tile));
}

export function setTitle(...parts) {
  document.title = clean([...parts, "DistroML"].join(" · "));
}

/** Shows the state of the connection to the node in the header. */
export function setConnection(tone, text) {
  show(byId("connection"), text && el("span", { class: `pill ${tone}` }, text));
}

export function jobLink({ job_id: id, name }) {
  return [el("a", { href: `#/jobs/${id}` }, el("strong", {}, name)), el("div", { class: "soft mono nowrap" }, id)];
}

/** With a `job`, the page shows which hosts read the files in that. */
export function datasetLink(reference, project, job) {
  const query = new URLSearchParams({ project, ...(job && { job }) });
  return el("a", { href: `#/datasets/${reference}?${query}` }, el("strong", {}, reference));
}
