import { useMutation } from "@tanstack/react-query";
import { useEffect, useRef } from "react";
import { api } from "@/api/client";
import { Panel } from "@/ui/Card";
import { Field, Form, textOf } from "@/ui/Form";
import { Notice, Problem } from "@/ui/Notice";
import { Page } from "@/ui/Page";
import { goToProvider } from "./provider";
import styles from "./session.module.css";
import { type Session, signIn } from "./useSession";

/** The sign-in form, which replaces every page until there is a session. The URL is kept, so deep links still work. */
export function SignIn({ session: { hasEnded, isPrivate, refusal } }: { session: Session }) {
  const oidc = api.useQuery("get", "/api/sign-in").data?.oidc;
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
          {oidc?.client_id && <WithProvider issuer={oidc.issuer} refusal={refusal} />}
          {!oidc?.client_id && <Problem error={refusal} />}
          <Form confirm="Sign in" submit={(values) => signIn(textOf(values, "token"))}>
            <Field
              label="Token"
              hint={
                isPrivate ? (
                  "It is in the file that distroml-run named when it started."
                ) : (
                  <>
                    The one that you use with <code>distroml login</code>. An administrator of your project can make you
                    one.
                  </>
                )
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

function WithProvider({ issuer, refusal }: { issuer: string; refusal: unknown }) {
  const going = useMutation({ mutationFn: goToProvider });
  return (
    <>
      <Problem error={going.isIdle ? refusal : going.error} />
      <div className="stack tight">
        <button
          type="button"
          className={`primary ${styles.provider}`}
          onClick={() => going.isPending || going.mutate()}
        >
          Sign in with your organisation
        </button>
        <p className={styles.issuer}>at {issuer.split("/")[2]}</p>
      </div>
      <p className={styles.or}>or</p>
    </>
  );
}
