import react from "@vitejs/plugin-react";
import { defineConfig } from "vite";

const node = process.env.DISTROML_URL?.split(",")[0] ?? "http://127.0.0.1:8101";

export default defineConfig({
  plugins: [react({ jsxImportSource: "@/ui/jsx" })],
  // Relative addresses let the demo's copy of these files lie in any folder of any web server.
  base: "./",
  resolve: { tsconfigPaths: true },
  cacheDir: ".cache/vite",
  build: {
    outDir: "../distroml/http/dashboard",
    emptyOutDir: true,
    assetsDir: "static",
    assetsInlineLimit: 0,
    // A browser fetches six files at a time, so dozens of tiny ones would delay a page more than their bytes do.
    cssCodeSplit: false,
    rolldownOptions: {
      output: { codeSplitting: { groups: [{ name: "common", test: /dashboard\/src\/(api|model|session|ui)\// }] } },
    },
    modulePreload: { polyfill: false },
    reportCompressedSize: false,
    license: { fileName: "LICENSES.md" },
  },
  server: { proxy: { "/api": { target: node, ws: true }, "/openapi.json": node } },
});
