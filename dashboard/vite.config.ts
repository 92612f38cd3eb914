import react from "@vitejs/plugin-react";
import { type BuildEnvironmentOptions, defineConfig } from "vite";

const node = process.env.DISTROML_URL?.split(",")[0] ?? "http://127.0.0.1:8101";

const SERVED: BuildEnvironmentOptions = {
  outDir: "../distroml/http/dashboard",
  assetsDir: "static",
  assetsInlineLimit: 0,
  rolldownOptions: {
    output: { codeSplitting: { groups: [{ name: "common", test: /dashboard\/src\/(api|model|session|ui)\// }] } },
  },
};

/** One script and one style sheet, which `distroml report` puts into its file. */
const REPORT: BuildEnvironmentOptions = {
  outDir: "../distroml/cli/report/page/built",
  chunkSizeWarningLimit: 600,
  rolldownOptions: {
    input: "src/report/main.tsx",
    output: { codeSplitting: false, entryFileNames: "report.js", assetFileNames: "report[extname]" },
  },
};

export default defineConfig(({ mode }) => ({
  plugins: [react({ jsxImportSource: "@/ui/jsx" })],
  // Relative addresses let the demo's copy of these files lie in any folder of any web server.
  base: "./",
  resolve: { tsconfigPaths: true },
  cacheDir: ".cache/vite",
  build: {
    emptyOutDir: true,
    // A browser fetches six files at a time, so dozens of tiny ones would delay a page more than their bytes do.
    cssCodeSplit: false,
    modulePreload: { polyfill: false },
    reportCompressedSize: false,
    license: { fileName: "LICENSES.md" },
    ...(mode === "report" ? REPORT : SERVED),
  },
  server: { proxy: { "/api": { target: node, ws: true }, "/openapi.json": node } },
}));
