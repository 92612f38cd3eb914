import { useState } from "react";
import { useLocation } from "react-router";
import { useCaller } from "@/session/caller";
import type { Draft } from "./spec/draft";
import type { JsonObject } from "./spec/json";

/** The unsubmitted draft, which survives navigation and a new sign-in. In memory only: it may hold a webhook URL. */
let unsent: { owner: string; draft: Draft } | null = null;

export const forgetDraft = () => {
  unsent = null;
};

/** Hold the form's draft, starting from what the caller last wrote at this URL, or else from `initial`. */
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
