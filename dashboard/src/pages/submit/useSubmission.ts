import { useMutation } from "@tanstack/react-query";
import { useRef } from "react";
import { useNavigate } from "react-router";
import { dataOf, http } from "@/api/client";
import { ApiError, isFinal } from "@/api/errors";
import { newIdempotencyKey } from "@/api/transport";
import { to } from "@/model/addresses";
import { forgetDraft } from "./useDraft";

/** Submits a specification's JSON, and then shows the job. However often it is called, it makes one job of it. */
export function useSubmission() {
  const navigate = useNavigate();
  const isSending = useRef(false); // the mutation's own state changes only with the next render
  const attempt = useRef<{ text: string; key: string } | null>(null);

  const mutation = useMutation({
    gcTime: 0,
    mutationFn(text: string) {
      // Without a response the job may exist. The same key then returns it, and makes no second one.
      if (attempt.current?.text !== text) {
        attempt.current = { text, key: newIdempotencyKey() };
      }
      const params = { header: { "Idempotency-Key": attempt.current.key } };
      return dataOf(http.POST("/api/jobs", { params, body: {}, bodySerializer: () => text }));
    },
    onSuccess: forgetDraft,
    onError(error) {
      isSending.current = false;
      // The key would repeat a refusal whose cause has been removed.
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
