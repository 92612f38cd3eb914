import { useCaller } from "@/session/caller";
import { type Changes, useAddress } from "@/ui/useAddress";
import { choiceOf, viewOf } from "./view";

/** Return the table's state. `show` changes it and goes to the first page; `change` stays on the current page. */
export function useView() {
  const caller = useCaller();
  const [address, change] = useAddress();
  const view = viewOf(address, caller.accounts);
  const show = (changes: Changes, options?: { replace: boolean }) => change({ page: null, ...changes }, options);
  return { view, choice: choiceOf(view, caller.name), address, show, change };
}
