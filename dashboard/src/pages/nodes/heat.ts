// The heat map's shades and keyboard navigation.

export const SHADES = 5;

/** Map a fraction to a shade: 0 only for exactly zero, otherwise 1 to SHADES in equal steps. */
export const shadeOf = (share: number) => Math.min(SHADES, Math.ceil(share * SHADES));

/** Return the cell that a key moves to, in a grid of `count` cells in `columns` columns; null for an unhandled key. */
export function cellAfter(key: string, from: number, count: number, columns: number): number | null {
  const steps = new Map([
    ["ArrowLeft", -1],
    ["ArrowRight", 1],
    ["ArrowUp", -columns],
    ["ArrowDown", columns],
    ["Home", -from],
    ["End", count - 1 - from],
  ]);
  const step = steps.get(key);
  if (step === undefined) return null;
  return from + step >= 0 && from + step < count ? from + step : from;
}
