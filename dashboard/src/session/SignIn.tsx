import { http } from "@/api/client";
import { Field, Form } from "@/ui/Form";
import { Page } from "@/ui/Page";

export function SignIn() {
  async function submit(values: FormData) {
    await http.POST("/api/session", { headers: { Authorization: `Bearer ${values.get("token")}` } });
  }
  return (
    <Page title="Sign in">
      <Form confirm="Sign in" submit={submit}>
        <Field label="Token">{(control) => <input {...control} name="token" type="password" required />}</Field>
      </Form>
    </Page>
  );
}
