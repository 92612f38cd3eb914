import { useState } from "react";
import { api } from "@/api/client";
import { onNode } from "@/api/location";
import { bytes, count, joined, plural } from "@/model/format";
import { Dialog } from "@/ui/Dialog";
import { Loaded } from "@/ui/Loaded";
import type { Job } from "../job";

export function DownloadDialog({ job, step, onClose }: { job: Job; step: number; onClose(): void }) {
  // A download link cannot show errors, so fetch the manifest first to detect an unreachable store.
  const detail = api.useQuery("get", "/api/jobs/{job_id}/checkpoints/{step}", {
    params: { path: { job_id: job.job_id, step } },
  });
  const [all, setAll] = useState(false);
  const [values, setValues] = useState(false);
  const query = new URLSearchParams({ all: String(all), values: String(values) });
  return (
    <Dialog title={`Download the checkpoint of step ${count(step)}`} onClose={onClose}>
      <Loaded query={detail}>
        {(one) => (
          <>
            <p>One verified safetensors file with the model's weights, unsharded and under their own names.</p>
            <p className="small soft">
              {joined(`${bytes(one.size_bytes)} stored`, `written by ${plural(one.world_size, "rank")}`, one.strategy)}
            </p>
            <div className="stack tight">
              {one.has_optimizer && (
                <label className="row">
                  <input type="checkbox" checked={all} onChange={({ target }) => setAll(target.checked)} />
                  With the optimizer's state
                </label>
              )}
              <label className="row">
                <input type="checkbox" checked={values} onChange={({ target }) => setValues(target.checked)} />
                With the adapter's own tensors
              </label>
            </div>
            <p className="small soft">
              The node assembles the file before the download begins. For a .pt file, or a folder for from_pretrained:{" "}
              <code>
                distroml checkpoint export {job.job_id} {step} -o model.pt
              </code>
            </p>
          </>
        )}
      </Loaded>
      <div className="row">
        <span className="grow" />
        <button type="button" onClick={onClose}>
          Close
        </button>
        {detail.isSuccess && (
          <a
            className="button primary"
            download
            href={onNode(`/api/jobs/${job.job_id}/checkpoints/${step}/export?${query}`)}
          >
            Download safetensors
          </a>
        )}
      </div>
    </Dialog>
  );
}
