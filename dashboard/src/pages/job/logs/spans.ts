// Parses a line of terminal output into styled text spans.

import Anser from "anser";
import { visible } from "@/model/text";

export type Hue = "red" | "yellow" | "green" | "cyan" | "blue" | "magenta" | "gray";

export interface Span {
  text: string;
  colour?: Hue;
  background?: Hue;
  bold?: boolean;
  italic?: boolean;
  underline?: boolean;
  isMatch?: boolean;
}

export interface Search {
  text: string;
  matchCase: boolean;
}

const ESC = "\x1b";
/** ANSI escape sequences: colours and cursor movements; titles and links; character sets and resets. */
const SEQUENCE = new RegExp(
  `${ESC}(?:\\[[0-?]*[ -/]*[@-~]|[\\]PX^_].*?(?:\x07|${ESC}\\\\)|[ -/]+[0-~]|[0-OQ-WYZ\\\\\`-~])`,
  "g",
);
const STYLE = /^.\[[0-9;]*m$/;
const HUES: readonly Hue[] = ["red", "yellow", "green", "cyan", "blue", "magenta"];
const LEAST_CHROMA = 40;

export function spansOf(line: string, search?: Search): Span[] {
  const lastState = line.split("\r").findLast((state) => state.replace(SEQUENCE, "")) ?? "";
  const styled = lastState.replace(SEQUENCE, (found) => (STYLE.test(found) ? found : ""));
  const spans = Anser.ansiToJson(styled, { remove_empty: true }).map(
    ({ content, fg, bg, decorations }): Span => ({
      text: visible(content),
      colour: decorations.includes("dim") && !fg ? "gray" : hueOf(fg),
      background: hueOf(bg),
      bold: decorations.includes("bold"),
      italic: decorations.includes("italic"),
      underline: decorations.includes("underline"),
    }),
  );
  return search?.text ? marked(spans, search) : spans;
}

/** Reduce an RGB colour to its hue. Programs only guess at the terminal, so the theme picks a readable shade. */
function hueOf(rgb: string | null): Hue | undefined {
  if (!rgb) return undefined;
  const [r = 0, g = 0, b = 0] = rgb.split(",").map(Number);
  const most = Math.max(r, g, b);
  const chroma = most - Math.min(r, g, b);
  if (chroma < LEAST_CHROMA) return "gray";
  const sixth = most === r ? (g - b) / chroma : most === g ? 2 + (b - r) / chroma : 4 + (r - g) / chroma;
  return HUES[Math.round(sixth + 6) % 6];
}

/** Split spans at the edges of search matches, and flag the matching pieces. A match may cross several spans. */
function marked(spans: Span[], { text, matchCase }: Search): Span[] {
  const pattern = new RegExp(text.replace(/[$()*+.?[\\\]^{|}]/g, "\\$&"), matchCase ? "gu" : "giu");
  const whole = spans.map((span) => span.text).join("");
  const edges = [...whole.matchAll(pattern)].flatMap((found) => [found.index, found.index + found[0].length]);
  const pieces: Span[] = [];
  let [at, passed] = [0, 0];
  for (const span of spans) {
    for (const end = at + span.text.length; at < end;) {
      while ((edges[passed] ?? Infinity) <= at) passed++;
      const next = Math.min(end, edges[passed] ?? end);
      pieces.push({ ...span, text: whole.slice(at, next), isMatch: passed % 2 === 1 });
      at = next;
    }
  }
  return pieces;
}
