import { useMutation } from "@tanstack/react-query";
import { isRecording } from "@/api/transport";
import { Dialog } from "@/ui/Dialog";
import { Form } from "@/ui/Form";
import { Problem } from "@/ui/Notice";
import { useCaller } from "./caller";
import styles from "./session.module.css";
import { signOut } from "./useSession";

/** The signed-in user's name and a sign-out button, for the header. */
export function Account() {
  const caller = useCaller();
  const leaving = useMutation({ mutationFn: signOut });
  if (!caller.accounts || isRecording()) return null;
  return (
    <span className="row">
      <span className={styles.name} title={caller.name}>
        {caller.name}
      </span>
      <button type="button" onClick={() => leaving.isPending || leaving.mutate()}>
        Sign out
      </button>
      {leaving.error && (
        <Dialog title="You are still signed in" onClose={leaving.reset}>
          <Problem error={leaving.error} />
          <Form confirm="Try again" submit={signOut} onCancel={leaving.reset} />
        </Dialog>
      )}
    </span>
  );
}
