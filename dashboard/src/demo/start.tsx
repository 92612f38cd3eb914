// Demo mode: the same pages, with a recording in place of a cluster. Only a page that names a recording loads this.

import type { ReactNode } from "react";
import { ApiError } from "@/api/errors";
import { prefix } from "@/api/location";
import { replaceNode } from "@/api/transport";
import { stopClock } from "@/model/clock";
import { Problem } from "@/ui/Notice";
import { Banner } from "./Banner";
import { Downloads } from "./Downloads";
import { NOT_RECORDED, Recording, type RecordingFile } from "./recording";
import { respond } from "./respond";

/** Load the recording at `url` and serve requests from it. Return `app` with the demo's banner, or an error notice. */
export async function startDemo(url: string, app: ReactNode): Promise<ReactNode> {
  const file: RecordingFile | null = await fetch(url)
    .then((response) => (response.ok ? response.json() : null))
    .catch(() => null);
  if (!file) return <Problem error={`The demo cannot load ${url}. It belongs beside this page, on a web server.`} />;

  const recording = new Recording(file.responses);
  stopClock(Date.parse(file.recorded_at));
  replaceNode((request) =>
    respond(recording, request, prefix()).catch((error) => {
      // tests/dashboard/test_demo.py looks for this message, and the browser's network log omits these requests.
      if (error instanceof ApiError && error.status === NOT_RECORDED) console.info(`Not recorded: ${request.url}`);
      throw error;
    }),
  );
  return (
    <>
      <Banner recording={file} />
      {app}
      <Downloads />
    </>
  );
}
