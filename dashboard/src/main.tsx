import "@/ui/theme.css";
import { QueryClientProvider } from "@tanstack/react-query";
import { type ReactNode, StrictMode } from "react";
import { createRoot } from "react-dom/client";
import { HashRouter } from "react-router";
import { queryClient } from "@/api/queries";
import { App } from "@/shell/App";

function show(content: ReactNode) {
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

// `distroml dashboard --demo` adds this meta tag to the page.
const recording = document.querySelector<HTMLMetaElement>("meta[name=distroml-recording]")?.content;
if (recording) void import("@/demo/start").then(({ startDemo }) => startDemo(recording, <App />)).then(show);
else show(<App />);
