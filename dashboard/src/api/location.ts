// Where the node is. A proxy may serve it under any path, so all addresses are relative to the page's folder.

/** Such as `/ml/dash`; empty at the root. */
export const prefix = () => location.pathname.replace(/\/[^/]*$/, "");

/** The URL of one of the node's paths, such as `/api/jobs`. */
export const onNode = (path: string) => location.origin + prefix() + path;
