// The way to the organisation's identity provider and back. The node talks to the provider; no token reaches this page.

import { dataOf, http } from "@/api/client";
import { prefix } from "@/api/location";

/** Where the node's callback sends the browser, with the provider's response as the query. */
const RETURNED = "#/sign-in?";
/** The address that was open. It stays in this tab, so neither the node nor the provider can choose another. */
const ADDRESS_KEY = "address before the sign-in";

/** The node cannot see under which path a proxy serves it, and the provider has to send the browser back there. */
const place = () => ({ query: { prefix: prefix() || undefined } });

export async function goToProvider() {
  const { url } = await dataOf(http.POST("/api/sign-in/begin", { params: place() }));
  inStorage((storage) => storage.setItem(ADDRESS_KEY, location.hash));
  location.assign(url);
}

let finished: Promise<{ refusal?: unknown } | undefined> | undefined;

/** Undefined unless this page was loaded on the way back. A code works once, so all calls share one request. */
export function finishAtProvider() {
  finished ??= finish();
  return finished;
}

async function finish() {
  if (!location.hash.startsWith(RETURNED)) return undefined;
  const query = new URLSearchParams(location.hash.slice(RETURNED.length));
  const [state = "", code = "", error = "", error_description = ""] = [
    "state",
    "code",
    "error",
    "error_description",
  ].map((name) => query.get(name) ?? "");
  const address = inStorage((storage) => storage.getItem(ADDRESS_KEY));
  inStorage((storage) => storage.removeItem(ADDRESS_KEY));
  location.replace(address?.startsWith("#/") ? address : "#/"); // which also takes the code out of the history
  try {
    await http.POST("/api/sign-in/finish", { params: place(), body: { state, code, error, error_description } });
    return {};
  } catch (refusal) {
    return { refusal };
  }
}

/** A browser may refuse storage; the sign-in then ends at the overview. */
function inStorage<T>(use: (storage: Storage) => T): T | undefined {
  try {
    return use(sessionStorage);
  } catch {
    return undefined;
  }
}
