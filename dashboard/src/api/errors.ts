/** The HTTP statuses for which a retry would get the same response. */
const FINAL_STATUSES = [400, 401, 403, 404, 409, 410, 422, 501];

/** A failed request, with a message for the user. `status` is 0 if there was no response. */
export class ApiError extends Error {
  constructor(
    message: string,
    readonly status = 0,
    /** The part of the request that is at fault, such as `resources.workers`. */
    readonly field: string | null = null,
  ) {
    super(message);
  }
}

export const isFinal = (error: unknown) => error instanceof ApiError && FINAL_STATUSES.includes(error.status);

export const messageOf = (error: unknown) => (error instanceof Error ? error.message : String(error));

/** Build an error from a response's problem details. Other bodies, like a proxy's error page, get a generic message. */
export async function errorOf(response: Response): Promise<ApiError> {
  const problem: { detail?: string; field?: string } | null = await response.json().catch(() => null);
  const message = problem?.detail ?? `The node's response cannot be read (HTTP ${response.status}).`;
  return new ApiError(message, response.status, problem?.field);
}
