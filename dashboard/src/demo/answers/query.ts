import { notRecorded } from "../recording";

/** Throw on a query parameter that the demo would ignore: a wrong response is worse than none. */
export function allowOnly(query: URLSearchParams, ...names: string[]) {
  const other = [...query.keys()].find((name) => name !== "consistency" && !names.includes(name));
  if (other) throw notRecorded(`Choosing by '${other}'`);
}

export const numberIn = (query: URLSearchParams, name: string) => (query.has(name) ? Number(query.get(name)) : null);

/** Return the requested page of a list. A cursor is the number of items before the page. */
export function pageOf<T>(items: readonly T[], query: URLSearchParams) {
  const begin = (numberIn(query, "cursor") ?? 0) + (numberIn(query, "offset") ?? 0);
  const end = begin + (numberIn(query, "limit") ?? 100);
  return { items: items.slice(begin, end), next_cursor: end < items.length ? String(end) : null };
}

/** Return a predicate for a wildcard pattern, in which `any` matches any text and `one` matches one character. */
export function matcher(pattern: string, [any, one]: "*?" | "%_", ignoreCase = false): (text: string) => boolean {
  const fold = (text: string) => [...(ignoreCase ? text.toLowerCase() : text)];
  return (text) => {
    const characters = fold(text);
    // `reached[i]`: whether the pattern so far matches the first i characters. Unlike a regex, this never backtracks.
    let reached = [true, ...characters.map(() => false)];
    for (const sign of fold(pattern)) {
      const [before, first] = [reached, reached.indexOf(true)];
      reached = before.map((_, i) =>
        sign === any
          ? first >= 0 && i >= first
          : before[i - 1] === true && (sign === one || sign === characters[i - 1]),
      );
    }
    return reached.at(-1) === true;
  };
}
