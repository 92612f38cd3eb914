type Parts = Record<string, unknown>;

const isPlain = (value: unknown): value is Parts =>
  typeof value === "object" && value !== null && Object.getPrototypeOf(value) === Object.prototype;

/**
 * Return `fresh`, reusing the parts of `old` that are equal, so that unchanged data is not rendered again.
 * TanStack Query's own structural sharing loses a tag or metric named `__proto__`.
 */
export function shared(old: unknown, fresh: unknown): unknown {
  if (old === fresh) return old;
  if (Array.isArray(old) && Array.isArray(fresh)) {
    const items = fresh.map((item, i) => shared(old[i], item));
    return items.length === old.length && items.every((item, i) => item === old[i]) ? old : items;
  }
  if (!isPlain(old) || !isPlain(fresh)) return fresh;
  let isSame = Object.keys(old).length === Object.keys(fresh).length;
  const entries = Object.entries(fresh).map(([name, value]) => {
    const isKnown = Object.hasOwn(old, name);
    const part = isKnown ? shared(old[name], value) : value;
    isSame &&= isKnown && part === old[name];
    return [name, part];
  });
  return isSame ? old : Object.fromEntries(entries);
}
