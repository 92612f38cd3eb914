import { useAddress } from "@/ui/useAddress";

/** Their ids fit into the request line that proxies allow. */
export const MAX_SELECTED = 200;

export interface Selection {
  /** In the order in which they were selected. */
  ids: readonly string[];
  has(id: string): boolean;
  set(ids: readonly string[], isOn: boolean): void;
}

/** The selected jobs. They stay selected on other pages and under other filters. */
export function useSelection(): Selection {
  const [address, change] = useAddress();
  const selected = new Set(address.get("selected")?.split(",").filter(Boolean).slice(0, MAX_SELECTED));
  return {
    ids: [...selected],
    has: (id) => selected.has(id),
    set(ids, isOn) {
      const next = isOn ? [...new Set([...selected, ...ids])] : [...selected].filter((id) => !ids.includes(id));
      change({ selected: next.slice(0, MAX_SELECTED).join() }, { replace: true });
    },
  };
}
