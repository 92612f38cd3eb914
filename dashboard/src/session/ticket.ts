// Sign-in with the address that `distroml-run` prints. The node accepts it only from the user who started the run.

import { http } from "@/api/client";

/** Return the ticket in this page's address, if it has one. */
export const ticketInAddress = () => /^\/([0-9a-f]{12})(?:\/|$)/.exec(location.pathname)?.[1];

/** Exchange the ticket for a session cookie. Resolve to undefined if there is no ticket. */
export async function tradeTicket(): Promise<{ refusal?: unknown } | undefined> {
  const ticket = ticketInAddress();
  if (!ticket) return undefined;
  try {
    await http.POST("/api/session/ticket", { body: { ticket } });
    return {};
  } catch (refusal) {
    return { refusal };
  }
}
