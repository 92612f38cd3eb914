// Views that a project keeps by name, for all of its members.

import { useState } from "react";
import { Link } from "react-router";
import { api, http, type Schema } from "@/api/client";
import { to } from "@/model/addresses";
import { joined } from "@/model/format";
import { may, useCaller } from "@/session/caller";
import { useProjects } from "@/session/useProjects";
import { Action, Dialog } from "@/ui/Dialog";
import { Field, Form, textOf } from "@/ui/Form";
import { Loaded } from "@/ui/Loaded";
import dialogs from "./dialogs.module.css";
import styles from "./runs.module.css";
import { useView } from "./useView";
import { savedQuery } from "./view";

type Saved = Schema["SavedRunsView"];

const MAX_LINKS = 8;

const keyOf = ({ project, name }: Saved) => `${project}/${name}`;

function addressOf({ project, query }: Saved): string {
  const kept = new URLSearchParams(savedQuery(new URLSearchParams(query)));
  return to.runs({ project, columns: null, ...Object.fromEntries(kept) });
}

function useSavedViews() {
  const { choice } = useView();
  return api.useQuery("get", "/api/views", { params: { query: { project: choice.project } } });
}

export function ViewLinks() {
  const { view, address } = useView();
  const views = useSavedViews().data?.views ?? [];
  const isShown = ({ project, query }: Saved) =>
    project === view.project && savedQuery(new URLSearchParams(query)) === savedQuery(address);
  if (views.length === 0) return null;
  return (
    <nav className={styles.views} aria-label="Saved views">
      {views
        .filter((saved, at) => at < MAX_LINKS || isShown(saved))
        .map((saved) => (
          <Link key={keyOf(saved)} to={addressOf(saved)} aria-current={isShown(saved)}>
            {!view.project && <span className="soft">{saved.project}: </span>}
            {saved.name}
          </Link>
        ))}
      {views.length > MAX_LINKS && <span className="small soft">More are under Views.</span>}
    </nav>
  );
}

export function ViewsButton() {
  const [isOpen, setOpen] = useState(false);
  return (
    <>
      <button type="button" onClick={() => setOpen(true)}>
        Views
      </button>
      {isOpen && <ViewsDialog onClose={() => setOpen(false)} />}
    </>
  );
}

function ViewsDialog({ onClose }: { onClose(): void }) {
  const caller = useCaller();
  const { view, address, show } = useView();
  const saved = useSavedViews();
  const known = useProjects("read");
  const projects = (view.project ? [view.project] : known).filter((name) => may(caller, "submit", name));
  const [picked, setPicked] = useState<string>();
  const [name, setName] = useState("");
  const project = picked ?? projects[0];
  const replaces = saved.data?.views.some((one) => one.project === project && one.name === name.trim());
  return (
    <Dialog title="Saved views" onClose={onClose}>
      <Loaded query={saved}>
        {({ views }) =>
          views.length === 0 ? (
            <p className="soft">
              None yet. A view keeps filter, order, columns and grouping for all members of a project.
            </p>
          ) : (
            <ul className={dialogs.list}>
              {views.map((one) => (
                <ViewItem key={keyOf(one)} saved={one} onOpen={onClose} />
              ))}
            </ul>
          )
        }
      </Loaded>
      {project === undefined ? (
        <button type="button" onClick={onClose}>
          Close
        </button>
      ) : (
        <Form
          confirm={replaces ? "Replace view" : "Save view"}
          onCancel={onClose}
          submit={(values) =>
            http.POST("/api/views", { body: { project, name: textOf(values, "name"), query: savedQuery(address) } })
          }
          onDone={() => {
            onClose();
            show({ project });
          }}
        >
          <Field label="Save the present view as">
            {(control) => (
              <input
                {...control}
                name="name"
                required
                maxLength={63}
                value={name}
                onChange={({ target }) => setName(target.value)}
              />
            )}
          </Field>
          {projects.length > 1 && (
            <Field label="In project" hint="It will show the runs of that project.">
              {(control) => (
                <select {...control} value={project} onChange={({ target }) => setPicked(target.value)}>
                  {projects.map((one) => (
                    <option key={one}>{one}</option>
                  ))}
                </select>
              )}
            </Field>
          )}
        </Form>
      )}
    </Dialog>
  );
}

function ViewItem({ saved, onOpen }: { saved: Saved; onOpen(): void }) {
  const caller = useCaller();
  const { project, name, owner } = saved;
  return (
    <li className="row">
      <div className="grow">
        <Link to={addressOf(saved)} onClick={onOpen}>
          {name}
        </Link>
        <div className="small soft">{joined(project, owner)}</div>
      </div>
      {may(caller, owner === caller.name ? "submit" : "admin", project) && (
        <Action
          label="Remove"
          ariaLabel={`Remove ${name}`}
          title={`Remove the view ${name}?`}
          confirm="Remove view"
          danger
          submit={() => http.DELETE("/api/views", { params: { query: { project, name } } })}
        >
          <p>It is removed for all members of {project}. Its runs stay.</p>
        </Action>
      )}
    </li>
  );
}
