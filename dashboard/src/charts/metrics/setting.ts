import { createContext, use, useMemo } from "react";
import { useAddress } from "@/ui/useAddress";
import type { Mark } from "../line";
import type { Source } from "./model/source";
import { type View, viewOf } from "./model/view";

/** An event at a step, to be marked on any kind of x axis. `time` defaults to the time of the nearest point. */
export interface Moment extends Omit<Mark, "x" | "until"> {
  step: number;
  /** The event's last step, which makes the mark a band. */
  lastStep?: number;
  time?: number;
}

/** The data source and display options that all charts of a page share. */
export interface Setting {
  source: Source;
  view: View;
  /** The function that updates the URL's query parameters. Without it, the charts cannot be zoomed. */
  change?: ReturnType<typeof useAddress>[1];
  moments?: readonly Moment[];
  /** The palette index of the highlighted curve. `hidden` holds palette indexes too. */
  highlight?: number | null;
  hidden?: ReadonlySet<number>;
}

export const SettingContext = createContext<Setting | null>(null);

export function useSetting(): Setting {
  const setting = use(SettingContext);
  if (!setting) throw new Error("A chart of a metric needs a SettingContext.");
  return setting;
}

export function useView() {
  const [query, change] = useAddress();
  return { query, change, view: useMemo(() => viewOf(query), [query]) };
}
