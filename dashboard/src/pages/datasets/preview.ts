// Reads from the URL which samples to preview, and checks which images are safe to show.

export const WHICH = [
  ["first", "First"],
  ["random", "Random"],
  ["longest", "Longest"],
] as const;
export type Which = (typeof WHICH)[number][0];

/** Read the sample query from the URL. Omit `at` and `seed` where they have no effect, or the API rejects them. */
export function wantedIn(query: URLSearchParams): { which: Which; at?: number; seed?: number } {
  const whole = (name: string) => (/^\d{1,15}$/.test(query.get(name) ?? "") ? Number(query.get(name)) : 0);
  const which = query.get("samples");
  if (which === "random") return { which, seed: whole("seed") };
  return which === "longest" ? { which } : { which: "first", at: whole("at") };
}

/** Return whether `url` is a data URL of a raster image. Reject SVG, and any URL that would be fetched. */
export const isThumbnail = (url: string | null | undefined): url is string =>
  /^data:image\/(png|jpeg|webp);base64,[\w+/]+=*$/.test(url ?? "");
