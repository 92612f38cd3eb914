import { Link, useParams } from "react-router";
import { api } from "@/api/client";
import { bytes, count, joined, plural } from "@/model/format";
import { dateAndTime } from "@/model/times";
import { Card, Empty, Panel } from "@/ui/Card";
import { Fact, Facts } from "@/ui/Facts";
import { Loaded } from "@/ui/Loaded";
import { Notice } from "@/ui/Notice";
import { Page } from "@/ui/Page";
import { Pill } from "@/ui/Status";
import { Table } from "@/ui/Table";
import { useAddress } from "@/ui/useAddress";
import type { Dataset } from "./dataset";
import { Note } from "./Note";
import { Placement } from "./Placement";
import { Samples } from "./Samples";

const MAX_CLASSES = 100;

export default function DatasetPage() {
  const { reference = "" } = useParams();
  const [address] = useAddress();
  const params = { path: { name: reference }, query: { project: address.get("project") || undefined } };
  const query = api.useQuery("get", "/api/datasets/{name}", { params });
  const back = <Link to="/datasets">All datasets</Link>;
  const format = query.data && <Pill>{query.data.format}</Pill>;
  return (
    <Page title={query.data?.reference ?? reference} badge={format} actions={back}>
      <Loaded query={query}>
        {(dataset) => (
          <div key={`${dataset.project}/${dataset.reference}`} className="stack">
            {[...new Set(dataset.warnings)].map((warning) => (
              <Notice key={warning}>{warning}</Notice>
            ))}
            <Summary dataset={dataset} />
            <div className="columns">
              <Samples dataset={dataset} />
              <div className="stack">
                <Fields dataset={dataset} />
                <Placement dataset={dataset} />
                {dataset.findings.length > 0 && <LeftOut dataset={dataset} />}
              </div>
            </div>
          </div>
        )}
      </Loaded>
    </Page>
  );
}

function Summary({ dataset }: { dataset: Dataset }) {
  const { created_at: at, created_by: by } = dataset;
  return (
    <Panel>
      <div className="stack">
        <Facts>
          <Fact name="Samples">{count(dataset.samples)}</Fact>
          <Fact name="Files">{count(dataset.files)}</Fact>
          <Fact name="Size">{bytes(dataset.size_bytes)}</Fact>
          <Fact name="Chunks" detail={`up to ${bytes(dataset.largest_chunk_bytes)}`}>
            {count(dataset.chunks)}
          </Fact>
          <Fact name="Left out">{count(dataset.skipped)}</Fact>
        </Facts>
        <div>
          <p className="mono">{dataset.url}</p>
          <p className="small soft">
            {joined(
              `Project ${dataset.project}`,
              `registered ${dateAndTime(at)}${by && ` by ${by}`}`,
              !dataset.shuffle && "not shuffled",
              "digest ",
            )}
            <code>{dataset.digest}</code>
          </p>
        </div>
      </div>
    </Panel>
  );
}

function Fields({ dataset: { fields, classes } }: { dataset: Dataset }) {
  return (
    <Card title="Fields">
      {fields.length > 0 ? (
        <Table
          label="Fields"
          columns={[
            { heading: "Name", kind: "text", cell: (field) => <code>{field.name}</code> },
            { heading: "Type", kind: "text", cell: (field) => <code>{field.type}</code> },
          ]}
          rows={fields}
          keyOf={(_, index) => index}
        />
      ) : (
        <Empty>Its samples name no fields.</Empty>
      )}
      {classes.length > 0 && (
        <p className="pad small soft">
          {count(classes.length)} {classes.length === 1 ? "class" : "classes"}:{" "}
          {classes.slice(0, MAX_CLASSES).join(", ")}
          {classes.length > MAX_CLASSES && ", …"}
        </p>
      )}
    </Card>
  );
}

function LeftOut({ dataset: { findings, skipped } }: { dataset: Dataset }) {
  const more = skipped > findings.length && <Note>the first of {plural(skipped, "sample")}</Note>;
  return (
    <Card title="Left out" controls={more}>
      <Table
        label="Left out"
        columns={[
          { heading: "File", kind: "text", cell: (finding) => <code>{finding.file}</code> },
          { heading: "Line", kind: "number", cell: (finding) => count(finding.line || null) },
          { heading: "Why", kind: "text", cell: (finding) => finding.reason },
        ]}
        rows={findings}
        keyOf={(_, index) => index}
      />
    </Card>
  );
}
