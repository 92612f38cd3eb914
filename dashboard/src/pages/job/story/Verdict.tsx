import { Link } from "react-router";
import type { Schema } from "@/api/client";
import { to } from "@/model/addresses";
import { capital, count, plural } from "@/model/format";
import { Notice } from "@/ui/Notice";
import type { TabProps } from "../job";
import { ranksInWords } from "../workers/sentences";
import { paragraphsOf } from "./evidence";
import type { Incident } from "./past";
import styles from "./story.module.css";

const MOST_HEADLINES = 3;

/** Sentences, and quotations that keep their lines. */
export function Evidence({ lines = [] }: { lines?: readonly string[] }) {
  return paragraphsOf(lines).map(({ line, text, isQuoted }) =>
    isQuoted ? <Quotation key={line} text={text} /> : <p key={line}>{text}</p>,
  );
}

/** A verdict's evidence, echoes and advice. Its summary is the heading of whatever holds this. */
export function Verdict({ verdict: { kind, evidence, echoes = [], advice } }: { verdict: Schema["Verdict"] }) {
  return (
    <>
      <Evidence lines={evidence} />
      {echoes.length > 0 && (
        <p className="soft">
          {kind === "hang" ? "The" : "Connection"} errors of {ranksInWords(echoes)} are only echoes of this.
        </p>
      )}
      {advice && (
        <Notice tone="go">
          <strong>What to do:</strong> {advice}
        </Notice>
      )}
    </>
  );
}

/** Lines that must not be wrapped, such as frames or a chart. */
function Quotation({ text }: { text: string }) {
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard scrolls only what has the focus
    <pre className={styles.quotation} tabIndex={0}>
      {text}
    </pre>
  );
}

/** The summaries of the newest failures and warnings, each with a link to its evidence. */
export function Headlines({ job, incidents }: TabProps & { incidents: readonly Incident[] }) {
  const judged = incidents.filter(({ verdict }) => verdict && verdict.kind !== "planned").reverse();
  if (!judged.length) return null;
  return (
    <section className="stack tight" aria-label="Verdicts">
      {judged.slice(0, MOST_HEADLINES).map((incident) => (
        <Headline key={incident.number} job={job} incident={incident} />
      ))}
      {judged.length > MOST_HEADLINES && (
        <p className="small soft">And {plural(judged.length - MOST_HEADLINES, "earlier one")}, listed below.</p>
      )}
    </section>
  );
}

function Headline({ job, incident }: TabProps & { incident: Incident }) {
  const { number, verdict, ends_generation, highest_step, recovered_at } = incident;
  const isWarning = ends_generation === false;
  const failure = `Failure${highest_step ? ` after step ${count(highest_step)}` : ""}${recovered_at ? ", recovered" : ""}`;
  return (
    <Notice tone={isWarning ? "warn" : recovered_at ? "idle" : "bad"}>
      <strong>{isWarning ? "Warning" : failure}:</strong> {capital(verdict?.summary ?? "")}.{" "}
      <Link to={to.job(job.job_id, { incident: number })}>Details</Link>
    </Notice>
  );
}
