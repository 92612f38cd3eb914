// The columns that links to the table of runs ask for, so that a choice outlasts a look at another page.

const KEY = "columns";

/** Null forgets them. Where the browser refuses storage, only the address has them. */
export function rememberColumns(columns: string | null) {
  try {
    if (columns === null) localStorage.removeItem(KEY);
    else localStorage.setItem(KEY, columns);
  } catch {}
}

/** Those of the table that is shown, which may come from somebody's link; else those last chosen in this browser. */
export function chosenColumns(): string | null {
  try {
    const query = /^#\/runs(?:\?(.*))?$/.exec(location.hash);
    return (query && new URLSearchParams(query[1]).get("columns")) || localStorage.getItem(KEY);
  } catch {
    return null;
  }
}
