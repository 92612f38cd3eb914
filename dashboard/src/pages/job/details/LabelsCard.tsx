import { useState } from "react";
import { http } from "@/api/client";
import { ofJob } from "@/api/jobs";
import { to } from "@/model/addresses";
import { MapInput } from "@/pages/submit/fields/MapInput";
import { may, useCaller } from "@/session/caller";
import { Card } from "@/ui/Card";
import { Dialog } from "@/ui/Dialog";
import { Field, Form } from "@/ui/Form";
import { Tags } from "@/ui/Status";
import { ClusterLink } from "../ClusterLink";
import type { TabProps } from "../job";
import styles from "./details.module.css";
import { type Labels, labelChange } from "./labelChange";
import { Row, Rows } from "./Rows";

const NONE = <span className="soft">none</span>;

export function LabelsCard({ job }: TabProps) {
  const [isEditing, setEditing] = useState(false);
  const edit = may(useCaller(), "submit", job.project) && (
    <button type="button" aria-label="Edit labels" onClick={() => setEditing(true)}>
      Edit
    </button>
  );
  return (
    <Card title="Labels" controls={edit}>
      <Rows>
        <Row name="Tags">
          {Object.keys(job.tags ?? {}).length ? (
            <div className={styles.tags}>
              <Tags tags={job.tags} />
            </div>
          ) : (
            NONE
          )}
        </Row>
        <Row name="Group">
          {job.group ? (
            <ClusterLink job={job} to={to.runs({ project: job.project, group: job.group })}>
              {job.group}
            </ClusterLink>
          ) : (
            NONE
          )}
        </Row>
        <Row name="Notes">{job.notes ? <p className={styles.notes}>{job.notes}</p> : NONE}</Row>
      </Rows>
      {isEditing && <EditDialog job={job} onClose={() => setEditing(false)} />}
    </Card>
  );
}

function EditDialog({ job, onClose }: TabProps & { onClose(): void }) {
  const [before] = useState<Labels>({ tags: new Map(Object.entries(job.tags)), group: job.group, notes: job.notes });
  const [after, setAfter] = useState(before);
  return (
    <Dialog title="Edit labels" onClose={onClose}>
      <Form
        confirm="Save labels"
        submit={() => http.PATCH("/api/jobs/{job_id}", { ...ofJob(job), body: labelChange(before, after) })}
        onCancel={onClose}
        onDone={onClose}
      >
        <div className="stack tight">
          <h3>Tags</h3>
          <MapInput
            label="tags"
            types={["string"]}
            initial={new Map(before.tags)}
            onChange={(tags) =>
              setAfter({ ...after, tags: new Map([...tags].map(([name, one]) => [name, String(one)])) })
            }
          />
        </div>
        <Field label="Group" hint="A name that related jobs share.">
          {(control) => (
            <input
              {...control}
              value={after.group}
              onChange={({ target }) => setAfter({ ...after, group: target.value })}
            />
          )}
        </Field>
        <Field label="Notes">
          {(control) => (
            <textarea
              {...control}
              rows={4}
              value={after.notes}
              onChange={({ target }) => setAfter({ ...after, notes: target.value })}
            />
          )}
        </Field>
      </Form>
    </Dialog>
  );
}
