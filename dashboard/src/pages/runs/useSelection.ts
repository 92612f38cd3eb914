import { useAddress } from "@/ui/useAddress";

/** The most runs that can be selected, so that their ids fit into the request line that proxies allow. */
export const MAX_SELECTED = 200;

export interface Selection {
  /** The selected job ids, in the order of selection. */
  ids: readonly string[];
  has(id: string): boolean;
  set(ids: readonly string[], isOn: boolean): void;
}

/** Return the selection of jobs, which is kept in the URL and survives changes of page and filter. */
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
