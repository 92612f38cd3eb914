import { useQuery } from "@tanstack/react-query";
import { useEffect } from "react";
import { dataOf, http } from "@/api/client";
import { ApiError } from "@/api/errors";
import { every, queryClient } from "@/api/queries";
import { rememberColumns } from "@/model/chosenColumns";
import type { Caller } from "./caller";
import { finishAtProvider } from "./provider";

const SESSION_MS = 30_000;
const queryKey = ["session"];
const NOT_KEPT =
  "The sign-in is valid, but the browser did not keep the session. Allow cookies for this address, and use HTTPS if the node does.";

export interface Session {
  /** Null if the cluster asks for a sign-in. */
  caller: Caller | null;
  /** Somebody was signed in here, and did not sign out. */
  hasEnded: boolean;
  /** Why the sign-in at the identity provider has failed. */
  refusal?: unknown;
}

/** Changes when the page has to start afresh. */
export const identityOf = (caller: Caller | null) => JSON.stringify(caller);

/** Also notices what another tab has done, since all tabs share the cookie. */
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
  const returned = await finishAtProvider();
  const { caller } = await dataOf(http.GET("/api/session", { signal }));
  const before = queryClient.getQueryData<Session>(queryKey);
  if (before && identityOf(before.caller) === identityOf(caller)) return before;
  if (!before) return { caller, hasEnded: false, refusal: returned && (returned.refusal ?? NOT_KEPT) };
  forgetAnswers();
  return { caller, hasEnded: !caller && Boolean(before.caller?.accounts) };
}

/** Before the next caller's page is drawn, so that it never has what the last one was shown. */
function forgetAnswers() {
  queryClient.removeQueries({ predicate: (query) => query.queryKey[0] !== queryKey[0] });
  queryClient.getMutationCache().clear();
}

/** Trades the token for a cookie that scripts cannot read. The token itself is kept nowhere. */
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
  rememberColumns(null); // they name metrics and parameters of the caller's projects
  queryClient.setQueryData<Session>(queryKey, { caller: null, hasEnded: false });
}
