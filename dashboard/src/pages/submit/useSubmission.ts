import { useMutation } from "@tanstack/react-query";
import { useRef } from "react";
import { useNavigate } from "react-router";
import { dataOf, http } from "@/api/client";
import { ApiError, isFinal } from "@/api/errors";
import { newIdempotencyKey } from "@/api/transport";
import { to } from "@/model/addresses";
import { forgetDraft } from "./useDraft";

/** Return a `submit` function that posts a specification's JSON and opens the job. Repeated calls create one job. */
export function useSubmission() {
  const navigate = useNavigate();
  const isSending = useRef(false); // the mutation's own state changes only with the next render
  const attempt = useRef<{ text: string; key: string } | null>(null);

  const mutation = useMutation({
    gcTime: 0,
    mutationFn(text: string) {
      // If a response was lost, the job may exist. Reusing the idempotency key returns it instead of a duplicate.
      if (attempt.current?.text !== text) {
        attempt.current = { text, key: newIdempotencyKey() };
      }
      const params = { header: { "Idempotency-Key": attempt.current.key } };
      return dataOf(http.POST("/api/jobs", { params, body: {}, bodySerializer: () => text }));
    },
    onSuccess: forgetDraft,
    onError(error) {
      isSending.current = false;
      // Drop the key, which would replay the rejection even after its cause is fixed.
      if (isFinal(error) || (error instanceof ApiError && error.status === 429)) attempt.current = null;
    },
  });

  function submit(text: string) {
    if (isSending.current) return;
    isSending.current = true;
    mutation.mutate(text, { onSuccess: (job) => navigate(to.job(job.job_id)) });
  }
  return {
    submit,
    error: mutation.error,
    isSending: mutation.isPending || mutation.isSuccess,
    dismiss: mutation.reset,
  };
}
