import "@/ui/theme.css";
import { App } from "@/shell/App";
import { mount } from "@/shell/mount";

// `distroml dashboard --demo` adds this meta tag to the page.
const recording = document.querySelector<HTMLMetaElement>("meta[name=distroml-recording]")?.content;
if (recording) void import("@/demo/start").then(({ startDemo }) => startDemo(recording, <App />)).then(mount);
else mount(<App />);
