// `JSON.parse` rounds integers above 2^53, so two seeds may become one. A parameter can be text anyway.

import type { Middleware } from "openapi-fetch";

/** Spares most responses the search below. */
const MAY_HAVE_ONE = /[:,[]\s*-?\d{16}/;
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;

export const isLargeInteger = (text: string) => /^-?[1-9]\d*$/.test(text) && !Number.isSafeInteger(Number(text));

/** The node writes each float with a point or an exponent, so metrics stay numbers. */
export const withLargeIntegersAsText = (json: string) =>
  MAY_HAVE_ONE.test(json) ? json.replace(STRING_OR_NUMBER, (one) => (isLargeInteger(one) ? `"${one}"` : one)) : json;

/** For the routes that give parameters of runs. */
export const exactParameters: Middleware = {
  async onResponse({ schemaPath, response }) {
    if (!schemaPath.startsWith("/api/experiments")) return undefined;
    return new Response(withLargeIntegersAsText(await response.text()), response);
  },
};
