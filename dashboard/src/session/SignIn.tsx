import { useEffect, useRef } from "react";
import { Panel } from "@/ui/Card";
import { Field, Form, textOf } from "@/ui/Form";
import { Notice } from "@/ui/Notice";
import { Page } from "@/ui/Page";
import styles from "./session.module.css";
import { signIn } from "./useSession";

/** Stands in for every page until there is a session. The address stays, so a link leads to its page afterwards. */
export function SignIn({ hasEnded }: { hasEnded: boolean }) {
  const token = useRef<HTMLInputElement>(null);
  useEffect(() => token.current?.focus(), []);
  return (
    <div className={styles.signIn}>
      <Panel>
        <Page title="Sign in">
          {hasEnded && (
            <div role="status">
              <Notice>Your session has ended: it has expired, or its token was revoked.</Notice>
            </div>
          )}
          <Form confirm="Sign in" submit={(values) => signIn(textOf(values, "token"))}>
            <Field
              label="Token"
              hint={
                <>
                  The one that you use with <code>distroml login</code>. An administrator of your project can make you
                  one.
                </>
              }
            >
              {(control) => <input {...control} ref={token} name="token" type="password" autoComplete="off" required />}
            </Field>
          </Form>
        </Page>
      </Panel>
    </div>
  );
}
