import { useQuery } from "@tanstack/react-query";
import { dataOf, http, type Schema } from "@/api/client";
import { ApiError } from "@/api/errors";
import { bytes, count, plural } from "@/model/format";
import { Dialog } from "@/ui/Dialog";
import { Notice, Problem } from "@/ui/Notice";
import type { Job } from "../job";

type Verification = Schema["VerificationView"];

async function verify(job_id: string, step: number, signal: AbortSignal): Promise<Verification> {
  const params = { path: { job_id, step } };
  const body = await dataOf<Verification | Schema["Problem"]>(
    http.POST("/api/jobs/{job_id}/checkpoints/{step}/verify", { params, signal }),
  ).catch((error) => {
    throw error instanceof ApiError ? error : new ApiError("The connection broke before the node was done. Try again.");
  });
  // A slow response sends status 200 before its outcome is known, so the body may still be an error.
  if ("detail" in body) throw new ApiError(body.detail, body.status);
  return body as Verification;
}

/** A dialog that verifies a checkpoint. Closing it aborts the verification. */
export function VerifyDialog({ job, step, onClose }: { job: Job; step: number; onClose(): void }) {
  const { data, error, isFetching, refetch } = useQuery({
    queryKey: ["verify", job.job_id, step],
    queryFn: ({ signal }) => verify(job.job_id, step, signal),
    // Reading every byte is too costly to repeat unasked.
    staleTime: "static",
    refetchInterval: false,
    refetchOnWindowFocus: false,
    refetchOnReconnect: false,
    gcTime: 0,
  });
  return (
    <Dialog title={`Verify the checkpoint of step ${count(step)}`} onClose={onClose}>
      <div role="status">
        {isFetching && <p>Reading every byte. This may take minutes; closing ends it.</p>}
        {data && <Outcome {...data} />}
      </div>
      {!isFetching && <Problem error={error} />}
      <div className="row">
        <span className="grow" />
        {error && !isFetching && (
          <button type="button" onClick={() => refetch()}>
            Try again
          </button>
        )}
        <button type="button" onClick={onClose}>
          Close
        </button>
      </div>
    </Dialog>
  );
}

function Outcome({ ok, files }: Verification) {
  const size = bytes(files.reduce((sum, file) => sum + file.size_bytes, 0));
  if (ok)
    return (
      <Notice tone="ok">
        Every byte is as committed: {plural(files.length, "file")}, {size}.
      </Notice>
    );
  const damaged = files.filter((file) => file.problem);
  return (
    <div className="stack tight">
      <Notice tone="bad">
        Damaged: {count(damaged.length)} of {plural(files.length, "file")}. Use another checkpoint, or restore these.
      </Notice>
      {damaged.map((file) => (
        <p key={file.path}>
          <code>{file.path}</code>: {file.problem}
        </p>
      ))}
    </div>
  );
}
