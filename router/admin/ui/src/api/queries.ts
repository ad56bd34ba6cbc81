import { useLayoutEffect, useState } from "preact/hooks";
import { Store, useStore } from "../lib/store";
import { ApiError, call, type Method, type RequestOf, type ResponseOf, toApiError } from "./client";

const MIN_REFRESH_SECONDS = 2;

export const paused = new Store(false);
/** How long the router caches sidecar reports. Polling faster would return the same data. */
export const cacheSeconds = new Store(0);
const revision = new Store(0);

export const getRefreshSeconds = (): number => Math.max(MIN_REFRESH_SECONDS, cacheSeconds.value);
export const refreshAll = (): void => revision.set(revision.value + 1);

const isLive = (): boolean => !paused.value && !document.hidden;
paused.subscribe(() => isLive() && refreshAll());
document.addEventListener("visibilitychange", () => isLive() && refreshAll());

export interface Query<T> {
  /** The last response. It outlasts an outage of the router, but not a refusal such as NOT_FOUND. */
  data?: T;
  error?: ApiError;
}

interface Options {
  /** Keep showing the previous request's response while the new one loads. */
  keepPrevious?: boolean;
  intervalSeconds?: number;
  ignorePause?: boolean;
  /** Report an outage once a call has taken this long. Its response still counts. */
  overdueSeconds?: number;
}

/** Polls a method while the component is mounted and the tab is visible. An undefined request disables the query. */
export function useQuery<M extends Method>(
  method: M,
  request: RequestOf<M> | undefined,
  options: Options = {},
): Query<ResponseOf<M>> {
  const id = JSON.stringify([method, request]);
  const [result, setResult] = useState<Query<ResponseOf<M>> & { id?: string }>({});
  const currentRevision = useStore(revision);

  useLayoutEffect(() => {
    let isCurrent = true;
    let timer: number | undefined;

    function report(error: ApiError) {
      const isOutage = error.status === 0 || error.status >= 500;
      if (isCurrent) setResult((last) => ({ id, error, data: isOutage && last.id === id ? last.data : undefined }));
    }

    async function poll(shouldLoad: boolean) {
      if (!request) return;
      const overdue = new ApiError(0, "The router is not responding.");
      const alarm = options.overdueSeconds && setTimeout(report, options.overdueSeconds * 1000, overdue);
      try {
        const data = shouldLoad && (await call(method, request));
        if (isCurrent && data) setResult({ id, data });
      } catch (cause) {
        report(toApiError(cause));
      }
      clearTimeout(alarm);
      const seconds = options.intervalSeconds ?? getRefreshSeconds();
      if (isCurrent) timer = setTimeout(() => poll(options.ignorePause || isLive()), seconds * 1000);
    }

    void poll(true);
    return () => {
      isCurrent = false;
      clearTimeout(timer);
    };
  }, [id, currentRevision]);

  return result.id === id || options.keepPrevious ? result : {};
}

/** Polls one page of a listing, and returns the props of its Pager. A new request starts at the first page. */
export function usePagedQuery<M extends Extract<Method, `List${string}`>>(method: M, request: RequestOf<M>) {
  const id = JSON.stringify(request);
  const [position, setPosition] = useState({ id, tokens: [] as string[] });
  const tokens = position.id === id ? position.tokens : [];
  const query = useQuery(method, { ...request, pageToken: tokens.at(-1) }, { keepPrevious: true });
  const next = query.data?.nextPageToken;
  const pager = {
    label: `Page ${tokens.length + 1}`,
    onPrevious: tokens.length > 0 ? () => setPosition({ id, tokens: tokens.slice(0, -1) }) : undefined,
    onNext: next ? () => next !== tokens.at(-1) && setPosition({ id, tokens: [...tokens, next] }) : undefined,
  };
  return { ...query, pager };
}

/** Returns a form's submit handler, which runs `action`, and the state of the last submission. */
export function useSubmit(action: () => Promise<void>) {
  const [state, setState] = useState<{ isBusy?: boolean; error?: ApiError }>({});
  function submit(event: Event) {
    event.preventDefault();
    if (state.isBusy) return;
    setState({ isBusy: true });
    action().then(
      () => setState({}),
      (error) => setState({ error: toApiError(error) }),
    );
  }
  return { ...state, submit };
}
