import { useQuery } from "@tanstack/react-query";
import { useEffect } from "react";
import { dataOf, http } from "@/api/client";
import { ApiError } from "@/api/errors";
import { every, queryClient } from "@/api/queries";
import { rememberColumns } from "@/model/chosenColumns";
import { setLauncherHosts } from "@/model/setting";
import type { Caller } from "./caller";
import { finishAtProvider } from "./provider";
import { tradeTicket } from "./ticket";

const SESSION_MS = 30_000;
const queryKey = ["session"];
const NOT_KEPT =
  "The sign-in is valid, but the browser did not keep the session. Allow cookies for this address, and use HTTPS if the node does.";

export interface Session {
  /** The current user, or null if the cluster requires a sign-in first. */
  caller: Caller | null;
  /** Whether a session in this tab has ended without the user signing out here. */
  hasEnded: boolean;
  /** Whether the node is the private one of a `distroml-run`. */
  isPrivate: boolean;
  /** Why the sign-in at the identity provider, or with a ticket, has failed. */
  refusal?: unknown;
}

/** Return a key for the caller and their roles. When the key changes, the page must reset its state. */
export const identityOf = (caller: Caller | null) => JSON.stringify(caller);

/** Poll the session, and recheck it after a 401. Tabs share the cookie, so this notices changes in other tabs too. */
export function useSession() {
  const session = useQuery({ queryKey, queryFn: load, ...every(SESSION_MS) });
  const { refetch } = session;
  useEffect(() => {
    const check = () => void refetch({ cancelRefetch: false });
    addEventListener("unauthorized", check);
    return () => removeEventListener("unauthorized", check);
  }, [refetch]);
  return session;
}

async function load({ signal }: { signal: AbortSignal }): Promise<Session> {
  const ask = () => dataOf(http.GET("/api/session", { signal }));
  const finished = await finishAtProvider();
  const { launcher_host = "", caller: known } = await ask();
  const isPrivate = launcher_host !== "";
  setLauncherHosts(() => launcher_host);
  const traded = isPrivate && !known ? await tradeTicket() : undefined;
  const [caller, returned] = [traded ? (await ask()).caller : known, traded ?? finished];
  const before = queryClient.getQueryData<Session>(queryKey);
  if (before && identityOf(before.caller) === identityOf(caller)) return before;
  if (!before) return { caller, isPrivate, hasEnded: false, refusal: returned && (returned.refusal ?? NOT_KEPT) };
  forgetAnswers();
  return { caller, isPrivate, hasEnded: !caller && Boolean(before.caller?.accounts) };
}

/** Clear cached responses, except the session. Call before rendering for a new user, who must not see the old data. */
function forgetAnswers() {
  queryClient.removeQueries({ predicate: (query) => query.queryKey[0] !== queryKey[0] });
  queryClient.getMutationCache().clear();
}

/** Exchange the token for a session cookie that scripts cannot read. The token itself is not stored. */
export async function signIn(token: string) {
  if (!/^[!-~]+$/.test(token)) {
    throw new ApiError("A token is one word of ASCII characters. Paste it again, with nothing around it.");
  }
  await http.POST("/api/session", { headers: { Authorization: `Bearer ${token}` } });
  await queryClient.cancelQueries({ queryKey });
  if (!(await queryClient.fetchQuery({ queryKey, queryFn: load })).caller) {
    throw new ApiError(NOT_KEPT);
  }
}

export async function signOut() {
  await http.DELETE("/api/session");
  await queryClient.cancelQueries({ queryKey });
  forgetAnswers();
  rememberColumns(null); // the columns name metrics and parameters of the caller's projects
  queryClient.setQueryData<Session>(queryKey, (before) => ({
    caller: null,
    isPrivate: Boolean(before?.isPrivate),
    hasEnded: false,
  }));
}
