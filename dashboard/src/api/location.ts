// The node's URLs. A proxy may serve the node under any path, so all are relative to the page's directory.

/** Return the path under which the page is served, such as `/ml/dash`, or "" at the root. */
export const prefix = () => location.pathname.replace(/\/[^/]*$/, "");

/** Return the full URL of a path on the node, such as `/api/jobs`. */
export const onNode = (path: string) => location.origin + prefix() + path;
