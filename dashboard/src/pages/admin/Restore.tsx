import { api, http } from "@/api/client";
import { every } from "@/api/queries";
import { WithCommands } from "@/pages/nodes/WithCommands";
import { Action } from "@/ui/Dialog";
import { Notice } from "@/ui/Notice";
import { Time } from "@/ui/Time";

const REFRESH_MS = 10_000;

/** A notice that asks a cluster administrator to confirm a restore. Hidden unless a restore is unconfirmed. */
export function Restore() {
  const restore = api.useQuery("get", "/api/cluster/restore", {}, every(REFRESH_MS)).data?.unconfirmed;
  if (!restore) return null;
  return (
    <Notice>
      <div className="row">
        <p>
          <strong>This cluster was restored</strong> from its backup of <Time at={restore.backup_at} />. Its pools and
          its deletions in shared stores wait until you confirm.
        </p>
        <span className="grow" />
        <Action
          label="Confirm restore"
          title="Take over from the original cluster?"
          confirm="Take over"
          danger
          submit={() => http.POST("/api/cluster/restore/confirm")}
        >
          <p>This cannot be undone. Do not confirm a drill.</p>
          {restore.effects.map((effect) => (
            <p key={effect}>
              <WithCommands text={effect} />
            </p>
          ))}
          <label>
            <input type="checkbox" required /> The original cluster is gone for good
          </label>
        </Action>
      </div>
    </Notice>
  );
}
