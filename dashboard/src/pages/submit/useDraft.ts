import { useState } from "react";
import { useLocation } from "react-router";
import { useCaller } from "@/session/caller";
import type { Draft } from "./spec/draft";
import type { JsonObject } from "./spec/json";

/** Outlasts a look at another page and a new sign-in. It is not stored: it may hold the URL of a webhook. */
let unsent: { owner: string; draft: Draft } | null = null;

export const forgetDraft = () => {
  unsent = null;
};

/** What the caller last wrote at this address, or else `initial`. */
export function useDraft(initial: JsonObject) {
  const owner = JSON.stringify([useCaller().name, useLocation().search]);
  const [restored] = useState(unsent?.owner === owner ? unsent.draft : null);
  const [draft, setDraft] = useState<Draft>(restored ?? { spec: initial, otherKind: [] });
  function keep(next: Draft) {
    unsent = { owner, draft: next };
    setDraft(next);
  }
  return { draft, setDraft: keep, isRestored: restored !== null };
}
