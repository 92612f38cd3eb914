import { createContext, type ReactNode, use, useState, useSyncExternalStore } from "react";

/** Create a store for the cursor's x, outside of React's state so that pointer moves render only the cursors. */
function createCursor() {
  let x: number | null = null;
  const listeners = new Set<() => void>();
  return {
    get: () => x,
    set(next: number | null) {
      x = next;
      for (const notify of listeners) notify();
    },
    subscribe(notify: () => void) {
      listeners.add(notify);
      return () => listeners.delete(notify);
    },
  };
}

const Context = createContext<ReturnType<typeof createCursor> | null>(null);

/** A provider of one shared cursor for the charts inside it, which must have the same kind of x axis. */
export function SharedCursor({ children }: { children: ReactNode }) {
  const [cursor] = useState(createCursor);
  return <Context value={cursor}>{children}</Context>;
}

export function useCursor() {
  const [own] = useState(createCursor);
  const cursor = use(Context) ?? own;
  return [useSyncExternalStore(cursor.subscribe, cursor.get), cursor.set] as const;
}
