import { useEffect, useState } from "react";
import { onNode } from "@/api/location";
import { send } from "@/api/transport";
import { Dialog } from "@/ui/Dialog";
import { Problem } from "@/ui/Notice";
import { saveFile } from "@/ui/saveFile";

/** A click handler for API links that saves the recorded file. The link itself would lead to the demo's web server. */
export function Downloads() {
  const [error, setError] = useState<unknown>(null);
  useEffect(() => {
    function intercept(event: MouseEvent) {
      const link = event.target instanceof Element ? event.target.closest("a") : null;
      if (!(link instanceof HTMLAnchorElement) || !link.href.startsWith(onNode("/api/")) || event.button > 1) return;
      event.preventDefault();
      download(link).catch(setError);
    }
    const listening = new AbortController();
    for (const type of ["click", "auxclick"] as const) {
      addEventListener(type, intercept, { capture: true, signal: listening.signal });
    }
    return () => listening.abort();
  }, []);

  const close = () => setError(null);
  return (
    error !== null && (
      <Dialog title="Nothing was downloaded" onClose={close}>
        <Problem error={error} />
        <div className="row">
          <span className="grow" />
          <button type="button" onClick={close}>
            Close
          </button>
        </div>
      </Dialog>
    )
  );
}

async function download({ href, pathname }: HTMLAnchorElement) {
  const response = await send(new Request(href));
  const name = pathname.replace(/\/logs\/download$/, ".log").replace(/.*\//, "");
  saveFile(decodeURIComponent(name), await response.blob());
}
