// The heat map's shades, and where its keys lead.

export const SHADES = 5;

/** 0 only for nothing at all; then 1 to SHADES in equal steps. */
export const shadeOf = (share: number) => Math.min(SHADES, Math.ceil(share * SHADES));

/** The cell that a key leads to, among `count` in rows of `columns`; null for another key. */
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
