import { createContext, type ReactNode, use, useState, useSyncExternalStore } from "react";

/** Outside of React's state, so that a move of the pointer renders the cursors and nothing else. */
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

/** The charts in it have one cursor. They must have the same kind of axis. */
export function SharedCursor({ children }: { children: ReactNode }) {
  const [cursor] = useState(createCursor);
  return <Context value={cursor}>{children}</Context>;
}

export function useCursor() {
  const [own] = useState(createCursor);
  const cursor = use(Context) ?? own;
  return [useSyncExternalStore(cursor.subscribe, cursor.get), cursor.set] as const;
}
