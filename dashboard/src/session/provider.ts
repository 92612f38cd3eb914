// Sign-in through the organisation's identity provider. The node talks to the provider; no token reaches this page.

import { dataOf, http } from "@/api/client";
import { prefix } from "@/api/location";

/** The route to which the node's callback redirects, with the provider's response as the query string. */
const RETURNED = "#/sign-in?";
/** The storage key of the URL to return to. The URL stays in this tab, so neither node nor provider can change it. */
const ADDRESS_KEY = "address before the sign-in";

/** Return the path prefix as a parameter. The provider must redirect there, but a proxy hides it from the node. */
const place = () => ({ query: { prefix: prefix() || undefined } });

export async function goToProvider() {
  const { url } = await dataOf(http.POST("/api/sign-in/begin", { params: place() }));
  inStorage((storage) => storage.setItem(ADDRESS_KEY, location.hash));
  location.assign(url);
}

let finished: Promise<{ refusal?: unknown } | undefined> | undefined;

/**
 * Finish the sign-in if the provider has just redirected to this page; otherwise resolve to undefined.
 * An authorization code works only once, so all calls share one request.
 */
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
  location.replace(address?.startsWith("#/") ? address : "#/"); // also removes the code from the history
  try {
    await http.POST("/api/sign-in/finish", { params: place(), body: { state, code, error, error_description } });
    return {};
  } catch (refusal) {
    return { refusal };
  }
}

/** Call `use` with session storage, ignoring errors. If the browser blocks storage, sign-in ends at the overview. */
function inStorage<T>(use: (storage: Storage) => T): T | undefined {
  try {
    return use(sessionStorage);
  } catch {
    return undefined;
  }
}
