import { type ReactNode, useEffect, useRef, useState } from "react";
import { ApiError, isFinal, messageOf } from "@/api/errors";
import { Card, Empty } from "@/ui/Card";
import { Notice, Problem } from "@/ui/Notice";
import { Choice } from "@/ui/Tabs";
import { type Editing, EditingContext } from "./fields/editing";
import { Fields, Sections } from "./fields/Section";
import { changed, type Draft, kindOf, withKind, withoutDefaults } from "./spec/draft";
import { type JsonObject, parse, stringify } from "./spec/json";
import { commonFields, isListed, matches } from "./spec/layout";
import { fieldNamed, type SpecField } from "./spec/schema";
import styles from "./submit.module.css";
import { forgetDraft, useDraft } from "./useDraft";
import { useSubmission } from "./useSubmission";
import { useSuggestions } from "./useSuggestions";
import { WithoutCode } from "./WithoutCode";

const KINDS = [
  ["scripts", "Script"],
  ["adapters", "Adapter or built-in model"],
] as const;

interface Props {
  fields: readonly SpecField[];
  initial: JsonObject;
  /** The content shown above the fields. */
  children?: ReactNode;
}

/** A form that shows a job specification as fields and as JSON; either can be edited. */
export function SpecForm(props: Props) {
  const [attempt, setAttempt] = useState(0);
  function startOver() {
    forgetDraft();
    setAttempt(attempt + 1);
  }
  return <Editor key={attempt} {...props} startOver={startOver} />;
}

function Editor({ fields, initial, children, startOver }: Props & { startOver(): void }) {
  const { draft, setDraft, isRestored } = useDraft(initial);
  const { submit, error, isSending, dismiss } = useSubmission();
  /** The JSON as it was typed, until a field is edited. */
  const [typed, setTyped] = useState<{ text: string; problem?: string } | null>(null);
  /** A count of edits to the JSON. Each edit resets the inputs that keep their own state. */
  const [revision, setRevision] = useState(0);
  const [search, setSearch] = useState("");
  const form = useRef<HTMLFormElement>(null);

  const kind = kindOf(draft.spec);
  const sent = withoutDefaults(fields, draft.spec);
  const view = { kind, sent, search: search.trim() };
  const common = commonFields(fields, kind);
  const named = fieldNamed(fields, error instanceof ApiError ? error.field : null);
  const refused = named && (common.includes(named) || isListed(named, view)) ? named : undefined;

  useEffect(() => {
    if (!error || !refused) return;
    const place = form.current?.querySelector(`[data-field="${refused.id}"]`);
    place?.querySelector<HTMLElement>("summary, input, textarea, select:not([data-shape]), button")?.focus();
    place?.querySelector("[role=alert]")?.scrollIntoView({ block: "center" });
  }, [error, refused]);

  function edit(next: Draft) {
    setDraft(next);
    setTyped(null);
  }

  function editJson(text: string) {
    try {
      const spec = parse(text);
      if (!(spec instanceof Map)) throw new Error("A specification is an object, in { }.");
      setDraft({ ...draft, spec });
      setTyped({ text });
      setRevision(revision + 1);
      if (error) dismiss();
    } catch (problem) {
      setTyped({ text, problem: messageOf(problem) });
    }
  }

  const editing: Editing = {
    spec: draft.spec,
    change(path, value) {
      edit(changed(draft, path, value));
      if (refused && `${path.join(".")}.`.startsWith(`${refused.id}.`)) dismiss();
    },
    refusal: refused ? { id: refused.id, message: messageOf(error) } : null,
    suggestions: useSuggestions(fields, draft.spec),
  };

  return (
    <form
      ref={form}
      className={styles.layout}
      aria-busy={isSending}
      // Do not submit on Enter: with so many inputs, it would be too easy to start a job by accident.
      onKeyDown={(event) => event.key === "Enter" && event.target instanceof HTMLInputElement && event.preventDefault()}
      onSubmit={(event) => {
        event.preventDefault();
        setSearch(""); // the search could hide the field that a validation error names
        submit(stringify(sent));
      }}
    >
      {/* Disabled while the JSON is invalid, since editing a field would overwrite it. */}
      <fieldset className={`stack ${styles.fields}`} disabled={Boolean(typed?.problem)} aria-label="Fields">
        {isRestored && (
          <Notice tone="idle">
            <div className="row">
              <span className="grow">This is what you wrote earlier and did not submit.</span>
              <button type="button" onClick={startOver}>
                Start over
              </button>
            </div>
          </Notice>
        )}
        {children}
        <EditingContext value={editing}>
          <Card
            title="What to run"
            controls={
              <Choice
                label="Kind of job"
                options={KINDS}
                value={kind}
                onChange={(next) => {
                  edit(withKind(fields, draft, next));
                  if (error) dismiss();
                }}
              />
            }
          >
            <div className="pad stack">
              <Fields key={revision} fields={common} />
              <p className="small soft">
                Uploading new code needs the command line: <code>distroml submit</code> sends the current directory.
              </p>
            </div>
          </Card>
          <Card
            title="More settings"
            controls={
              <input
                type="search"
                aria-label="Search settings"
                placeholder="Search settings"
                value={search}
                onChange={({ target }) => setSearch(target.value)}
              />
            }
          >
            <Sections key={`${kind} ${revision}`} fields={fields} view={view} />
            {!fields.some((field) => isListed(field, view)) && (
              <Empty>
                {common.some((field) => matches(field, view.search))
                  ? "That setting is above, in “What to run”."
                  : "No setting of this kind of job matches. Try another word, or the other kind."}
              </Empty>
            )}
          </Card>
        </EditingContext>
      </fieldset>

      <div className={styles.side}>
        <Card title="Specification" controls={<span className="small soft">only what differs from the defaults</span>}>
          <div className="pad stack">
            <textarea
              className={styles.json}
              aria-label="Specification as JSON"
              aria-invalid={Boolean(typed?.problem)}
              spellCheck={false}
              autoCapitalize="none"
              value={typed?.text ?? stringify(sent)}
              onChange={({ target }) => editJson(target.value)}
            />
            {typed?.problem && (
              <Notice>
                <div className="stack tight">
                  <p role="status">The JSON cannot be read: {typed.problem}</p>
                  <button type="button" onClick={() => setTyped(null)}>
                    Go back to the last valid JSON
                  </button>
                </div>
              </Notice>
            )}
            {refused ? <p className="danger">Not submitted: see {refused.id}.</p> : <Problem error={error} />}
            {error && !isFinal(error) && (
              <p className="small soft">The job may exist already. Submitting it unchanged makes no second one.</p>
            )}
            <WithoutCode spec={draft.spec} />
            <button type="submit" className="primary" disabled={Boolean(typed?.problem)}>
              {isSending ? "Submitting…" : "Submit job"}
            </button>
          </div>
        </Card>
      </div>
    </form>
  );
}
