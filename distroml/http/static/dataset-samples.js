// Some samples of a dataset. Anybody may have written them: they are shown as text, and never run or followed.

import { poll } from "./api.js";
import { el, show } from "./dom.js";
import { bytes, count, joined } from "./format.js";
import { button, card, empty, note, tabs } from "./widgets.js";

const SAMPLES = 10;
const WHICH = { first: "First", random: "Random", longest: "Longest" };
/** Pixels only: no address that would be fetched, and no SVG. */
const THUMBNAIL = /^data:image\/(png|jpeg|webp);base64,[\w+/]+=*$/;

/** `ask` gets a part of the dataset from the API. */
export function samplesCard(dataset, ask, signal) {
  const [controls, problemBox, list] = [el("div", { class: "row" }), el("div"), el("div", { class: "samples" })];
  let wanted = { which: "first", at: 0 },
    shown = null,
    /** Where the earlier pages began: a response may have fewer samples than were asked for. */
    earlier = [];

  function choose(which, more = {}) {
    const seed = crypto.getRandomValues(new Uint16Array(1))[0];
    wanted = { which, ...{ first: { at: 0 }, random: { seed } }[which], ...more };
    shown = null;
    draw();
    reload();
  }

  function paging() {
    const next = shown && (shown.samples.at(-1)?.id ?? Infinity) + 1;
    const forward = () => {
      earlier.push(wanted.at);
      choose("first", { at: next });
    };
    return [
      button("Previous", () => choose("first", { at: earlier.pop() }), { disabled: !earlier.length }),
      button("Next", forward, { disabled: !shown || next >= dataset.samples }),
    ];
  }

  function draw() {
    const { which } = wanted;
    const again = (one) => {
      earlier = [];
      choose(one);
    };
    show(
      controls,
      which === "first" && paging(),
      which === "random" && button("Draw again", () => choose("random")),
      tabs("Which samples", Object.keys(WHICH), which, again, (one) => WHICH[one]),
    );
    show(list, shown ? samples(shown) : empty("Reading samples…"));
  }

  async function load() {
    if (shown) return false;
    const asked = wanted;
    const page = await ask("samples", { n: SAMPLES, ...asked }).catch((error) => {
      show(list);
      throw error;
    });
    if (asked === wanted) shown = page;
    draw();
    return false;
  }
  const reload = poll(load, { signal, problemBox });
  draw();
  return card("Samples", controls, problemBox, list);
}

function samples(page) {
  if (!page.samples.length) return empty("There are none to show.");
  return [page.samples.map(sample), page.truncated && empty("Further samples would make the response too large.")];
}

function sample({ id, file, number, size_bytes: size, values }) {
  const field = ([name, value]) => [el("dt", { class: "mono soft" }, name), el("dd", {}, valueOf(name, value))];
  return el(
    "article",
    { class: "pad stack tight", "data-key": id, "aria-label": `Sample ${id}` },
    note(joined(`id ${count(id)}`, `number ${count(number)} in ${file}`, bytes(size))),
    el("dl", {}, Object.entries(values).map(field)),
  );
}

function valueOf(name, { kind, text, truncated, thumbnail }) {
  if (THUMBNAIL.test(thumbnail)) return [el("img", { src: thumbnail, alt: `Thumbnail of ${name}` }), note(text)];
  // A carriage return before a line's end is no more than that.
  const lines = text.replaceAll("\r\n", "\n");
  return [el("pre", { class: kind === "text" && "prose", dir: "auto" }, lines), note(truncated && "cut off here")];
}
