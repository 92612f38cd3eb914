import { useSyncExternalStore } from "react";

/** The line colours, each with 3:1 contrast on a card. Neighbours also differ in lightness, for colour-blind users. */
const COLOURS = {
  light: "#4150d8 #d9730d #0f8a68 #c2337f #1b96c9 #7a8700 #8f4fd6 #8c5a3c #d9453a #565d6b #b08900".split(" "),
  dark: "#94a0ff #ffa04d #4fd1a5 #ff8ac4 #5cc8f5 #bccb45 #c79bff #c99a7a #ff7b70 #b4bbc8 #f2d35b".split(" "),
};
/** The dash patterns. Combined with the colours, they distinguish 33 lines. */
const DASHES = [[], [7, 4], [2, 3]];

export type Look = keyof typeof COLOURS;

export function penOf(index: number, look: Look): { colour: string; dash: number[] } {
  const colours = COLOURS[look];
  return {
    colour: colours[index % colours.length] ?? "",
    dash: DASHES[Math.floor(index / colours.length) % DASHES.length] ?? [],
  };
}

const DARK = matchMedia("(prefers-color-scheme: dark)");

function subscribe(notify: () => void) {
  DARK.addEventListener("change", notify);
  return () => DARK.removeEventListener("change", notify);
}

/** Return the preferred colour scheme, light or dark. A canvas does not follow the stylesheet by itself. */
export const useLook = (): Look => useSyncExternalStore(subscribe, () => (DARK.matches ? "dark" : "light"));
