// The node's URLs. A proxy may serve the node under any path, so all are relative to the page's directory.

import { IS_REPORT } from "@/model/setting";

/** Return the path under which the page is served, such as `/ml/dash`, or "" at the root. */
export const prefix = () => location.pathname.replace(/\/[^/]*$/, "");

/** Return the full URL of a path on the node, such as `/api/jobs`. A report's URLs lead to no server. */
export const onNode = (path: string) => (IS_REPORT ? "report:" : location.origin + prefix()) + path;
