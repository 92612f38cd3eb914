import { api, http } from "@/api/client";
import { every } from "@/api/queries";
import { Card, Empty } from "@/ui/Card";
import { Action } from "@/ui/Dialog";
import { Field, textOf } from "@/ui/Form";
import { Loaded } from "@/ui/Loaded";
import { Table } from "@/ui/Table";

const REFRESH_MS = 30_000;
const PATH = "/api/webhooks/allowed";

export function AllowedHosts() {
  const query = api.useQuery("get", PATH, {}, every(REFRESH_MS));
  const allow = (
    <Action
      label="Allow a host"
      title="Allow a host"
      confirm="Allow"
      submit={(values) => http.PATCH(PATH, { body: { add: [textOf(values, "host")], remove: [] } })}
    >
      <p>Nodes post from inside your network. Every project may then send there, and use it as a tracker.</p>
      <Field
        label="Host"
        hint="A name, *.example.com, an address or a network, with :PORT if wanted. A name with a private address needs that address too."
      >
        {(control) => <input {...control} name="host" autoComplete="off" required />}
      </Field>
    </Action>
  );
  const removal = (host: string) => (
    <Action
      label="Remove"
      ariaLabel={`Remove ${host}`}
      title={`No longer allow ${host}?`}
      confirm="Remove host"
      danger
      submit={() => http.PATCH(PATH, { body: { add: [], remove: [host] } })}
    >
      <p>Webhooks that depend on it stop working, and their pending notifications are cancelled.</p>
    </Action>
  );
  return (
    <Card title="Allowed hosts" controls={allow}>
      <Loaded query={query}>
        {({ allowed }) =>
          allowed.length ? (
            <Table
              label="Allowed hosts"
              rows={allowed}
              keyOf={(host) => host}
              columns={[
                { heading: "Name or network", kind: "text", cell: (host) => <span className="mono">{host}</span> },
                { heading: "Actions", kind: "number", unseen: true, cell: removal },
              ]}
            />
          ) : (
            <Empty>Nothing is sent anywhere yet. Allow the host of a receiver before you add its webhook.</Empty>
          )
        }
      </Loaded>
    </Card>
  );
}
