import { createContext, use, useMemo } from "react";
import { useAddress } from "@/ui/useAddress";
import type { Mark } from "../line";
import type { Source } from "./model/source";
import { type View, viewOf } from "./model/view";

/** Something that happened at a step, to be marked on any axis. Without a `time`, it gets that of the nearest point. */
export interface Moment extends Omit<Mark, "x" | "until"> {
  step: number;
  /** Makes it a band. */
  lastStep?: number;
  time?: number;
}

/** What all charts of a page have in common. */
export interface Setting {
  source: Source;
  view: View;
  /** Without it, the charts cannot be zoomed. */
  change?: ReturnType<typeof useAddress>[1];
  moments?: readonly Moment[];
  /** Numbers in the palette. */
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
