// The tokens that an administrator may see: listing, making and revoking them.

import { keepPreviousData } from "@tanstack/react-query";
import { useState } from "react";
import { api, dataOf, http, type Schema } from "@/api/client";
import { every } from "@/api/queries";
import { count } from "@/model/format";
import { ALL_PROJECTS, isClusterAdmin, may, maySomewhere, ROLES, type Role, useCaller } from "@/session/caller";
import { Secret } from "@/session/Secret";
import { Card, Empty } from "@/ui/Card";
import { Action, Dialog } from "@/ui/Dialog";
import { Field, FieldPairs, textOf } from "@/ui/Form";
import { Loaded } from "@/ui/Loaded";
import { Pill } from "@/ui/Status";
import { Table } from "@/ui/Table";
import { Choice } from "@/ui/Tabs";
import { Time } from "@/ui/Time";
import { useAddress } from "@/ui/useAddress";

type Token = Schema["TokenView"];

const REFRESH_MS = 5000;
const MAX_SHOWN = 100;
const DAY_S = 86_400;
const LIFETIMES = [
  [1, "in a day"],
  [7, "in 7 days"],
  [30, "in 30 days"],
  [90, "in 90 days"],
  [365, "in a year"],
] as const;
const FILTERS = [
  ["", "Active"],
  ["all", "All"],
] as const;

const projectName = (project: string) => (project === ALL_PROJECTS ? "all projects" : project);
const rolesOf = ({ roles }: Token) => Object.entries(roles).map(([name, role]) => `${role} in ${projectName(name)}`);

export function Tokens({ projects }: { projects: readonly string[] }) {
  const caller = useCaller();
  if (caller.accounts) return maySomewhere(caller, "admin") && <TokenCard projects={projects} />;
  return (
    <Card title="Tokens">
      <Empty>This cluster has no accounts: whoever reaches it may do everything.</Empty>
    </Card>
  );
}

function TokenCard({ projects }: { projects: readonly string[] }) {
  const [address, change] = useAddress();
  const [unconfirmed, setUnconfirmed] = useState<readonly string[]>([]);
  const all = address.get("tokens") === "all";
  const search = address.get("token") ?? "";
  const query = api.useQuery(
    "get",
    "/api/tokens",
    { params: { query: { all } } },
    { ...every(REFRESH_MS), placeholderData: keepPreviousData },
  );
  const matches = (token: Token) =>
    [token.name, token.token_id, ...rolesOf(token)].join(" ").toLowerCase().includes(search.trim().toLowerCase());
  const controls = (
    <>
      <input
        type="search"
        aria-label="Find a token"
        placeholder="Name, id or project"
        value={search}
        onChange={(event) => change({ token: event.target.value }, { replace: true })}
      />
      <Choice
        label="Which tokens"
        options={FILTERS}
        value={all ? "all" : ""}
        onChange={(tokens) => change({ tokens })}
      />
      <NewToken projects={projects} />
    </>
  );
  return (
    <Card title="Tokens" controls={controls}>
      <Loaded query={query}>
        {({ tokens }) => <TokenTable tokens={tokens.filter(matches)} onRevoked={setUnconfirmed} />}
      </Loaded>
      {unconfirmed.length > 0 && (
        <Dialog title="The token is revoked" onClose={() => setUnconfirmed([])}>
          <p>
            These nodes have not confirmed it yet, and may accept the token until they catch up:{" "}
            {unconfirmed.join(", ")}.
          </p>
          <button type="button" onClick={() => setUnconfirmed([])}>
            Close
          </button>
        </Dialog>
      )}
    </Card>
  );
}

function TokenTable({ tokens, onRevoked }: { tokens: readonly Token[]; onRevoked(unconfirmed: string[]): void }) {
  const own = useCaller().token_id;
  if (!tokens.length) return <Empty>No such token. Make one for each person or program that needs access.</Empty>;
  const nameOf = ({ name, token_id }: Token) => (
    <>
      <strong>{name}</strong> {token_id === own && <Pill tone="go">this session</Pill>}
      <div className="soft mono nowrap">{token_id}</div>
    </>
  );
  const actionOf = ({ name, token_id, status }: Token) =>
    status === "active" ? (
      <Action
        label="Revoke"
        ariaLabel={`Revoke ${name}`}
        title={`Revoke ${name}?`}
        confirm="Revoke token"
        danger
        submit={async () => {
          // Report here, not in `onDone`: the row may unmount while the request still waits for slow nodes.
          const revoked = await dataOf(http.DELETE("/api/tokens/{token_id}", { params: { path: { token_id } } }));
          onRevoked(revoked.unconfirmed_nodes);
        }}
      >
        <p>
          It stops working immediately and permanently. Its jobs keep running.
          {token_id === own && " You are signed in with it, and will be signed out."}
        </p>
      </Action>
    ) : (
      <Pill>{status}</Pill>
    );
  return (
    <>
      <Table
        label="Tokens"
        rows={tokens.slice(0, MAX_SHOWN)}
        keyOf={(token) => token.token_id}
        columns={[
          { heading: "Name", kind: "text", cell: nameOf },
          {
            heading: "Roles",
            kind: "text",
            cell: (token) => rolesOf(token).map((role) => <div key={role}>{role}</div>),
          },
          { heading: "Last used", cell: (token) => (token.last_used_at ? <Time at={token.last_used_at} /> : "never") },
          { heading: "Expires", cell: (token) => (token.expires_at ? <Time at={token.expires_at} /> : "never") },
          { heading: "Created", cell: (token) => <Time at={token.created_at} /> },
          { heading: "Actions", kind: "number", unseen: true, cell: actionOf },
        ]}
      />
      {tokens.length > MAX_SHOWN && (
        <p className="pad small soft">
          The newest {MAX_SHOWN} of {count(tokens.length)}. Search to find the others.
        </p>
      )}
    </>
  );
}

function NewToken({ projects }: { projects: readonly string[] }) {
  const caller = useCaller();
  const [made, setMade] = useState<Schema["CreatedToken"] | null>(null);
  const allowed = [...projects, ALL_PROJECTS].filter((project) => may(caller, "admin", project));

  function submit(values: FormData) {
    const days = Number(values.get("days"));
    const roles = { [textOf(values, "project")]: textOf(values, "role") as Role };
    const body = { name: textOf(values, "name"), roles, expires_in_s: days ? days * DAY_S : null, secret_sha256: null };
    return dataOf(http.POST("/api/tokens", { body }));
  }
  return (
    <>
      <Action label="New token" title="New token" confirm="Create token" submit={submit} onDone={setMade}>
        <Field label="Name" hint="Who or what will use it. The audit trail shows this name.">
          {(control) => <input {...control} name="name" autoComplete="off" required />}
        </Field>
        <FieldPairs>
          <Field label="Project">
            {(control) => (
              <select {...control} name="project">
                {allowed.map((project) => (
                  <option key={project} value={project}>
                    {projectName(project)}
                  </option>
                ))}
              </select>
            )}
          </Field>
          <Field label="Expires">
            {(control) => (
              <select {...control} name="days" defaultValue={30}>
                {LIFETIMES.map(([days, text]) => (
                  <option key={days} value={days}>
                    {text}
                  </option>
                ))}
                <option value="">
                  {caller.token_id && !isClusterAdmin(caller) ? "when your own token does" : "never"}
                </option>
              </select>
            )}
          </Field>
        </FieldPairs>
        <Field label="Role" hint="read sees jobs; submit also runs them; admin also makes tokens.">
          {(control) => (
            <select {...control} name="role" defaultValue="submit">
              {ROLES.map((role) => (
                <option key={role}>{role}</option>
              ))}
            </select>
          )}
        </Field>
      </Action>
      {made?.token && (
        <Secret
          title={`Token for ${made.name}`}
          secret={made.token}
          hint="Copy it now. It is not stored, and cannot be shown again."
          onClose={() => setMade(null)}
        />
      )}
    </>
  );
}
