import { use, useRef, useState } from "react";
import { IS_REPORT } from "@/model/setting";
import { asWritten } from "@/pages/submit/spec/draft";
import { stringify } from "@/pages/submit/spec/json";
import { useOrigin, useSpecFields } from "@/pages/submit/spec/queries";
import { Card } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { saveFile } from "@/ui/saveFile";
import { Choice } from "@/ui/Tabs";
import { useAddress } from "@/ui/useAddress";
import type { TabProps } from "../job";
import { RecordContext } from "../record";
import styles from "./details.module.css";

const VIEWS = [
  ["", "Without defaults"],
  ["all", "All fields"],
] as const;

export function SpecificationCard({ job }: TabProps) {
  const record = use(RecordContext);
  if (!IS_REPORT) return <ServedSpecification job={job} />;
  return (
    <Card title="Specification">
      <Text name={`${job.name}.json`} text={record?.specification ?? ""} />
    </Card>
  );
}

function ServedSpecification({ job }: TabProps) {
  const [address, change] = useAddress();
  const origin = useOrigin(job.job_id); // `job.spec` has rounded numbers
  const fields = useSpecFields();
  const view = address.get("spec") === "all" ? "all" : "";
  const spec = origin.data?.spec;
  const shown = view === "all" || fields.error ? spec : spec && fields.data && asWritten(fields.data, spec);
  return (
    <Card
      title="Specification"
      controls={
        !fields.error && (
          <Choice
            label="Fields"
            options={VIEWS}
            value={view}
            onChange={(next) => change({ spec: next }, { replace: true })}
          />
        )
      }
    >
      <Loaded query={{ data: shown, error: origin.error }}>
        {(one) => <Text key={view} name={`${job.name}.json`} text={stringify(one)} />}
      </Loaded>
    </Card>
  );
}

function Text({ name, text }: { name: string; text: string }) {
  const element = useRef<HTMLPreElement>(null);
  const [outcome, setOutcome] = useState("");

  async function copy() {
    try {
      await navigator.clipboard.writeText(text);
      setOutcome("Copied.");
    } catch {
      // Browsers give the clipboard only to pages on HTTPS or loopback.
      if (element.current) getSelection()?.selectAllChildren(element.current);
      setOutcome("Selected. Copy it with your keyboard or menu.");
    }
  }
  return (
    <>
      <pre ref={element} className="pad">
        {text}
      </pre>
      <div className={`row ${styles.foot}`}>
        <span className="small soft grow" role="status">
          {outcome}
        </span>
        <button type="button" onClick={copy}>
          Copy
        </button>
        <button type="button" onClick={() => saveFile(name, new Blob([`${text}\n`], { type: "application/json" }))}>
          Download JSON
        </button>
      </div>
    </>
  );
}
