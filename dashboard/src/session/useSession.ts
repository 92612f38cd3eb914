import { useEffect, useRef } from "react";
import { api } from "@/api/client";
import { every, queryClient } from "@/api/queries";

const SESSION_MS = 30_000;
const PATH = "/api/session";

/** Also notices what another tab has done, since all tabs share the cookie. */
export function useSession() {
  const session = api.useQuery("get", PATH, {}, every(SESSION_MS));
  const { refetch } = session;
  const identity = session.data && JSON.stringify(session.data.caller);
  const known = useRef(identity);

  useEffect(() => {
    const check = () => void refetch({ cancelRefetch: false });
    addEventListener("unauthorized", check);
    return () => removeEventListener("unauthorized", check);
  }, [refetch]);

  // What one caller was shown must not reach the next.
  useEffect(() => {
    if (known.current && known.current !== identity) {
      void queryClient.resetQueries({ predicate: ({ queryKey }) => queryKey[1] !== PATH });
    }
    known.current = identity;
  }, [identity]);
  return session;
}
