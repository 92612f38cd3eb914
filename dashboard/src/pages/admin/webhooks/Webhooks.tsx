import { useMutation } from "@tanstack/react-query";
import { Link } from "react-router";
import { api, dataOf, http, type Schema } from "@/api/client";
import { every, refreshAll } from "@/api/queries";
import { to } from "@/model/addresses";
import { count } from "@/model/format";
import { may, useCaller } from "@/session/caller";
import { useProjects } from "@/session/useProjects";
import { Card, Empty } from "@/ui/Card";
import { Action } from "@/ui/Dialog";
import { Loaded } from "@/ui/Loaded";
import { Notice, Problem } from "@/ui/Notice";
import { Table } from "@/ui/Table";
import { useAddress } from "@/ui/useAddress";
import styles from "../admin.module.css";
import { NewWebhook, SigningSecret } from "./WebhookForms";

type Webhook = Schema["WebhookView"];

const REFRESH_MS = 10_000;
const MAX_SHOWN = 100;

export function Webhooks() {
  const caller = useCaller();
  const [address, change] = useAddress();
  const project = address.get("project") ?? undefined;
  const projects = useProjects("read");
  const query = api.useQuery("get", "/api/webhooks", { params: { query: { project } } }, every(REFRESH_MS));
  const test = useMutation({
    mutationFn: ({ webhook_id }: Webhook) =>
      dataOf(http.POST("/api/webhooks/{webhook_id}/test", { params: { path: { webhook_id } } })),
    onSuccess: () => void refreshAll(),
  });
  const isListed = query.data?.webhooks.some((one) => one.webhook_id === test.variables?.webhook_id);
  const manages = (one: Webhook) => may(caller, one.job_id ? "submit" : "admin", one.project);

  const actionsOf = (one: Webhook) =>
    manages(one) && (
      <span className={styles.actions}>
        <button type="button" aria-label={`Test ${one.webhook_id}`} onClick={() => test.isPending || test.mutate(one)}>
          Test
        </button>
        <Action
          label="Remove"
          ariaLabel={`Remove ${one.webhook_id}`}
          title={`Remove ${one.webhook_id}?`}
          confirm="Remove webhook"
          danger
          submit={() => http.DELETE("/api/webhooks/{webhook_id}", { params: { path: { webhook_id: one.webhook_id } } })}
        >
          <p>Nothing more is sent to {one.url}, not even what is pending.</p>
        </Action>
      </span>
    );
  const controls = (
    <>
      {(projects.length > 1 || project) && (
        <select
          aria-label="Of project"
          value={project ?? ""}
          onChange={(event) => change({ project: event.target.value })}
        >
          <option value="">All projects</option>
          {[...new Set([...projects, project].filter(Boolean))].map((name) => (
            <option key={name}>{name}</option>
          ))}
        </select>
      )}
      <SigningSecret chosen={project} />
      <NewWebhook chosen={project} />
    </>
  );
  return (
    <Card title="Webhooks" controls={controls}>
      <Loaded query={query}>
        {({ webhooks }) =>
          webhooks.length ? (
            <>
              <Table
                label="Webhooks"
                rows={webhooks.slice(0, MAX_SHOWN)}
                keyOf={(one) => one.webhook_id}
                columns={[
                  { heading: "Id", cell: (one) => <span className="mono nowrap">{one.webhook_id}</span> },
                  { heading: "Receiver", kind: "text", cell: (one) => one.url },
                  { heading: "Project", cell: (one) => one.project },
                  {
                    heading: "Jobs",
                    cell: ({ job_id }) => (job_id ? <Link to={to.job(job_id)}>{job_id}</Link> : "all"),
                  },
                  { heading: "When a job", kind: "text", cell: (one) => one.events.join(", ").replaceAll("job.", "") },
                  webhooks.some(manages) && { heading: "Actions", kind: "number", unseen: true, cell: actionsOf },
                ]}
              />
              {webhooks.length > MAX_SHOWN && (
                <p className="pad small soft">
                  {MAX_SHOWN} of {count(webhooks.length)}. Choose a project to see all of its own.
                </p>
              )}
            </>
          ) : (
            <Empty>There are no webhooks. One posts to a chat or a service when a job ends or recovers.</Empty>
          )
        }
      </Loaded>
      <Problem error={test.error} />
      <div role="status">
        {test.data && isListed && <TestResult webhook={test.variables} id={test.data.delivery_id} />}
      </div>
    </Card>
  );
}

function TestResult({ webhook: { webhook_id }, id }: { webhook: Webhook; id: string }) {
  const query = api.useQuery("get", "/api/webhooks/deliveries", { params: { query: { webhook_id } } }, every());
  const { status = "PENDING", result } = query.data?.deliveries.find((one) => one.delivery_id === id) ?? {};
  const [tone, text] = (
    {
      PENDING: ["go", "is on its way…"],
      DELIVERED: ["ok", `was delivered: ${result}`],
      FAILED: ["bad", `has failed: ${result}`],
    } as const
  )[status];
  return (
    <div className="pad">
      <Notice tone={tone}>
        The test of {webhook_id} {text}
      </Notice>
    </div>
  );
}
