import { http } from "@/api/client";
import { refreshAll } from "@/api/queries";
import { useCaller } from "./caller";

/** In the header: who is signed in. */
export function Account() {
  const caller = useCaller();
  return (
    caller.accounts && (
      <span className="row">
        <span className="soft">{caller.name}</span>
        <button type="button" onClick={() => http.DELETE("/api/session").then(refreshAll)}>
          Sign out
        </button>
      </span>
    )
  );
}
