import { QueryClientProvider } from "@tanstack/react-query";
import { type ReactNode, StrictMode } from "react";
import { createRoot } from "react-dom/client";
import { HashRouter } from "react-router";
import { queryClient } from "@/api/queries";

/** Render `content` as the whole page, with routing and the cache of queries. */
export function mount(content: ReactNode) {
  const root = document.getElementById("root");
  if (!root) throw new Error("The page has no root element.");
  createRoot(root).render(
    <StrictMode>
      <QueryClientProvider client={queryClient}>
        <HashRouter useTransitions={false}>{content}</HashRouter>
      </QueryClientProvider>
    </StrictMode>,
  );
}
