// Reads integers above 2^53 as strings: `JSON.parse` rounds them, so two different seeds could become equal.
// A run's parameter can be a string anyway.

import type { Middleware } from "openapi-fetch";

/** A quick test for numbers of 16 or more digits, which spares most responses the full scan. */
const MAY_HAVE_ONE = /[:,[]\s*-?\d{16}/;
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;

export const isLargeInteger = (text: string) => /^-?[1-9]\d*$/.test(text) && !Number.isSafeInteger(Number(text));

/** Quote the large integers in JSON. Metrics stay numbers: the node writes floats with a point or an exponent. */
export const withLargeIntegersAsText = (json: string) =>
  MAY_HAVE_ONE.test(json) ? json.replace(STRING_OR_NUMBER, (one) => (isLargeInteger(one) ? `"${one}"` : one)) : json;

/** Middleware that keeps large integers exact on the routes that return run parameters. */
export const exactParameters: Middleware = {
  async onResponse({ schemaPath, response }) {
    if (!schemaPath.startsWith("/api/experiments")) return undefined;
    return new Response(withLargeIntegersAsText(await response.text()), response);
  },
};
