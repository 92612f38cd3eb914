// Remembers the columns chosen for the runs table, so that links from other pages restore them.

const KEY = "columns";

/** Store the chosen columns, or clear them with null. If the browser blocks storage, only the URL keeps them. */
export function rememberColumns(columns: string | null) {
  try {
    if (columns === null) localStorage.removeItem(KEY);
    else localStorage.setItem(KEY, columns);
  } catch {}
}

/** Return the columns in the open runs table's URL (perhaps a shared link), else the last chosen in this browser. */
export function chosenColumns(): string | null {
  try {
    const query = /^#\/runs(?:\?(.*))?$/.exec(location.hash);
    return (query && new URLSearchParams(query[1]).get("columns")) || localStorage.getItem(KEY);
  } catch {
    return null;
  }
}
