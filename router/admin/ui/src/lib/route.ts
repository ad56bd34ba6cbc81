// The URL fragment holds the view and its parameters, as in #/placement?color=tenant, so every state has a link.
import { apiKey } from "../api/client";
import { Store, useStore } from "./store";

export type ViewName = "overview" | "placement" | "cluster" | "requests" | "holds" | "actions" | "links";
export type Params = Record<string, string | undefined>;

function readRoute(): { view: string; params: Params } {
  if (location.hash.startsWith("#key=")) {
    // A plus sign is part of the key, not a space. Taking the key out of the address bar keeps it out of shared links.
    apiKey.set(new URLSearchParams(location.hash.slice(1).replaceAll("+", "%2B")).get("key") ?? "");
    history.replaceState(null, "", "#/overview");
  }
  const [, view, query] = /^#\/([^?]*)(.*)/.exec(location.hash) ?? [];
  return { view: view || "overview", params: Object.fromEntries(new URLSearchParams(query)) };
}

export const route = new Store(readRoute());
addEventListener("hashchange", () => route.set(readRoute()));

export const useParams = (): Params => useStore(route).params;

function formatRoute(view: string, params: Params): string {
  const query = String(new URLSearchParams(Object.entries(params).flatMap(([name, value]) => (value ? [[name, value]] : []))));
  return `#/${view}${query && `?${query}`}`;
}

export const linkTo = (view: ViewName, params: Params = {}): string => formatRoute(view, params);

/** Returns a link to the current view with some parameters changed. An empty value removes a parameter. */
export const linkWith = (changes: Params): string => formatRoute(route.value.view, { ...route.value.params, ...changes });

export function navigate(link: string): void {
  location.hash = link;
  route.set(readRoute());
}

/** Changes parameters without adding a history entry. */
export function setParams(changes: Params): void {
  history.replaceState(null, "", linkWith(changes));
  route.set(readRoute());
}

/** Returns `value` if it is a key of `options`. Links can be edited, so parameters may hold anything. */
export function parseOption<K extends string>(value: string | undefined, options: Record<K, unknown>, fallback: NoInfer<K>): K {
  return value !== undefined && Object.hasOwn(options, value) ? (value as K) : fallback;
}
