// A preview of a dataset's samples. They are untrusted, so they are shown as text and never run or followed as links.

import { Fragment, useRef } from "react";
import { api, type Schema } from "@/api/client";
import { bytes, count, joined } from "@/model/format";
import { Card, Empty } from "@/ui/Card";
import { Loaded } from "@/ui/Loaded";
import { Choice } from "@/ui/Tabs";
import { useAddress } from "@/ui/useAddress";
import { type Dataset, ofDataset } from "./dataset";
import styles from "./datasets.module.css";
import { Note } from "./Note";
import { isThumbnail, WHICH, type Which, wantedIn } from "./preview";

const SAMPLES = 10;

export function Samples({ dataset }: { dataset: Dataset }) {
  const [address, change] = useAddress();
  const wanted = wantedIn(address);
  const query = api.useQuery("get", "/api/datasets/{name}/samples", ofDataset(dataset, { n: SAMPLES, ...wanted }), {
    staleTime: Number.POSITIVE_INFINITY, // a version never changes, and reading it may cost money
  });
  /** A map from each page's offset to that of the previous page: a response may have fewer samples than requested. */
  const before = useRef(new Map<number, number>());
  const at = wanted.at ?? 0;
  const next = (query.data?.samples.at(-1)?.id ?? dataset.samples) + 1;

  function choose(which: Which) {
    const seed = which === "random" ? Math.floor(Math.random() * 2 ** 16) : null;
    change({ samples: which === "first" ? null : which, seed, at: null });
  }
  function forward() {
    before.current.set(next, at);
    change({ at: next });
  }
  const back = () => change({ at: (before.current.get(at) ?? Math.max(0, at - SAMPLES)) || null });

  const controls = (
    <>
      {wanted.which === "first" && (
        <span className="row">
          <button type="button" disabled={at === 0} onClick={back}>
            Previous
          </button>
          {/* `disabled` would take the focus from the button while a page loads. */}
          <button
            type="button"
            aria-disabled={!query.data || undefined}
            disabled={query.data && next >= dataset.samples}
            onClick={query.data && forward}
          >
            Next
          </button>
        </span>
      )}
      {wanted.which === "random" && (
        <button type="button" onClick={() => choose("random")}>
          Draw again
        </button>
      )}
      <Choice label="Which samples" options={WHICH} value={wanted.which} onChange={choose} />
    </>
  );
  return (
    <Card title="Samples" controls={controls}>
      <Loaded query={query}>
        {({ samples, truncated }) => (
          <div className={styles.samples}>
            {samples.map((sample) => (
              <Sample key={sample.id} sample={sample} />
            ))}
            {samples.length === 0 && <Empty>There are none to show.</Empty>}
            {samples.length > 0 && truncated && <Empty>Further samples would make the response too large.</Empty>}
          </div>
        )}
      </Loaded>
    </Card>
  );
}

function Sample({ sample: { id, file, number, size_bytes: size, values } }: { sample: Schema["PreviewSample"] }) {
  return (
    <article className="pad stack tight" aria-label={`Sample ${id}`}>
      <Note>{joined(`id ${count(id)}`, `number ${count(number)} in ${file}`, bytes(size))}</Note>
      <dl>
        {Object.entries(values).map(([name, value]) => (
          <Fragment key={name}>
            <dt className="mono soft">{name}</dt>
            <dd>
              <Value name={name} value={value} />
            </dd>
          </Fragment>
        ))}
      </dl>
    </article>
  );
}

function Value({ name, value }: { name: string; value: Schema["PreviewValue"] }) {
  if (isThumbnail(value.thumbnail)) {
    return (
      <>
        <img src={value.thumbnail} alt={`Thumbnail of ${name}`} />
        <Note>{value.text}</Note>
      </>
    );
  }
  return (
    <>
      <pre data-kind={value.kind} dir="auto">
        {value.text}
      </pre>
      {value.truncated && <Note>cut off here</Note>}
    </>
  );
}
