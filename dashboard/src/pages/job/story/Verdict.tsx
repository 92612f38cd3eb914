import { Link } from "react-router";
import type { Schema } from "@/api/client";
import { to } from "@/model/addresses";
import { capital, plural } from "@/model/format";
import { Notice } from "@/ui/Notice";
import type { TabProps } from "../job";
import { ranksInWords } from "../workers/sentences";
import { paragraphsOf } from "./evidence";
import type { Incident } from "./past";
import styles from "./story.module.css";

const MOST_HEADLINES = 3;

/** A verdict's evidence, echoes and advice. Its summary is the heading of whatever holds this. */
export function Verdict({ verdict: { evidence = [], echoes = [], advice } }: { verdict: Schema["Verdict"] }) {
  return (
    <>
      {paragraphsOf(evidence).map(({ line, text, isQuoted }) =>
        isQuoted ? <Quotation key={line} text={text} /> : <p key={line}>{text}</p>,
      )}
      {echoes.length > 0 && <p className="soft">The errors of {ranksInWords(echoes)} are only echoes of this.</p>}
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
      {judged.slice(0, MOST_HEADLINES).map(({ number, verdict, ends_generation }) => (
        <Notice key={number} tone={ends_generation === false ? "warn" : "bad"}>
          <strong>{ends_generation === false ? "Warning" : "Failure"}:</strong> {capital(verdict?.summary ?? "")}.{" "}
          <Link to={to.job(job.job_id, { incident: number })}>Evidence</Link>
        </Notice>
      ))}
      {judged.length > MOST_HEADLINES && (
        <p className="small soft">And {plural(judged.length - MOST_HEADLINES, "earlier one")}, listed below.</p>
      )}
    </section>
  );
}
