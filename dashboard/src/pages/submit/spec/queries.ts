import { useQuery } from "@tanstack/react-query";
import { useId } from "react";
import { dataOf, http } from "@/api/client";
import { objectOf, parse, valueAt } from "./json";
import type { Origin } from "./origin";
import { fieldsOf, type Schemas } from "./schema";

/** Query the specification's fields from the node's schema, which may have more than the page was built with. */
export function useSpecFields() {
  return useQuery({
    queryKey: ["spec-fields"],
    staleTime: "static",
    async queryFn({ signal }) {
      const text = await dataOf(http.GET("/openapi.json", { parseAs: "text", signal }));
      const document: { components: { schemas: Schemas } } = JSON.parse(text);
      return fieldsOf(document.components.schemas);
    },
  });
}

/** Fetch a job and its exact specification once, when the component mounts. */
export function useOrigin(jobId: string) {
  return useQuery({
    queryKey: ["origin", jobId, useId()], // not shared: another page may have read it long ago
    staleTime: "static",
    gcTime: 0,
    async queryFn({ signal }): Promise<Origin> {
      const params = { path: { job_id: jobId } };
      const text = await dataOf(http.GET("/api/jobs/{job_id}", { params, parseAs: "text", signal }));
      return { job: JSON.parse(text), spec: objectOf(valueAt(parse(text), ["spec"])) };
    },
  });
}
