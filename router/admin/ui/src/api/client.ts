import { createPersistentStore } from "../lib/store";
import type { Methods } from "./schema";

const TIMEOUT_MS = 30_000;
export const MAX_PAGE_SIZE = 1000;

type DeepPartial<T> = T extends unknown[] ? T : { [K in keyof T]?: DeepPartial<T[K]> };
export type Method = keyof Methods;
export type RequestOf<M extends Method> = DeepPartial<Methods[M]["request"]>;
export type ResponseOf<M extends Method> = Methods[M]["response"];

// The key is not a cookie, so the browser never attaches it to another site's requests.
export const apiKey = createPersistentStore("sessionStorage", "kvferry.key");

export class ApiError extends Error {
  /** `status` is the HTTP status, or 0 if the router was not reached. */
  constructor(
    readonly status: number,
    message: string,
    readonly hint = "",
  ) {
    super(message);
  }

  get isDenied(): boolean {
    return this.status === 401 || this.status === 403;
  }
}

export const toApiError = (error: unknown): ApiError => (error instanceof ApiError ? error : new ApiError(0, String(error)));

/** Calls a method of AdminService. Rejects with an ApiError. */
export async function call<M extends Method>(method: M, request: RequestOf<M>, key = apiKey.value): Promise<ResponseOf<M>> {
  if (/[^ -~]/.test(key)) throw new ApiError(401, "A key can contain only printable ASCII characters.");
  // A relative URL would inherit the password of a link such as https://user:password@host/admin, which fetch refuses.
  const url = new URL(`admin/api/${method}`, location.origin + location.pathname);
  const response = await fetch(url, {
    method: "POST",
    // Authorization is left to a proxy in front, which may ask for a password of its own.
    headers: { "content-type": "application/json", ...(key && { "x-kvferry-key": key }) },
    body: JSON.stringify(request),
    signal: AbortSignal.timeout(TIMEOUT_MS),
  }).catch(() => {
    throw new ApiError(0, "The router is not responding.");
  });
  const body = await response.json().catch(() => undefined);
  if (response.ok && body) return body;
  // Authentication errors use OpenAI's envelope, and a proxy may send no JSON at all.
  const error = body?.error ?? body;
  if (!error?.message && [502, 503, 504].includes(response.status))
    throw new ApiError(0, `A proxy cannot reach the router (HTTP status ${response.status}).`);
  throw new ApiError(
    response.status,
    error?.message ?? `The response was unexpected (HTTP status ${response.status}).`,
    error?.hint,
  );
}
