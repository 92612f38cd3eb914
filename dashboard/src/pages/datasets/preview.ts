// Which samples the address asks for, and what of them is safe to show.

export const WHICH = [
  ["first", "First"],
  ["random", "Random"],
  ["longest", "Longest"],
] as const;
export type Which = (typeof WHICH)[number][0];

/** The API refuses `at` and `seed` where they have no effect. */
export function wantedIn(query: URLSearchParams): { which: Which; at?: number; seed?: number } {
  const whole = (name: string) => (/^\d{1,15}$/.test(query.get(name) ?? "") ? Number(query.get(name)) : 0);
  const which = query.get("samples");
  if (which === "random") return { which, seed: whole("seed") };
  return which === "longest" ? { which } : { which: "first", at: whole("at") };
}

/** Pixels only: no address that would be fetched, and no SVG. */
export const isThumbnail = (url: string | null | undefined): url is string =>
  /^data:image\/(png|jpeg|webp);base64,[\w+/]+=*$/.test(url ?? "");
