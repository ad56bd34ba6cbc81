import { useLayoutEffect, useState } from "preact/hooks";

/** A page-wide value that components subscribe to with `useStore`. */
export class Store<T> {
  private readonly listeners = new Set<() => void>();

  constructor(private current: T) {}

  get value(): T {
    return this.current;
  }

  set(value: T): void {
    if (value === this.current) return;
    this.current = value;
    for (const listener of [...this.listeners]) listener();
  }

  subscribe(listener: () => void): () => void {
    this.listeners.add(listener);
    return () => this.listeners.delete(listener);
  }
}

export function useStore<T>(store: Store<T>): T {
  const [, setValue] = useState(store.value);
  useLayoutEffect(() => store.subscribe(() => setValue(store.value)), [store]);
  return store.value;
}

/** Creates a store that survives reloads, or an ordinary one if the browser blocks web storage. */
export function createPersistentStore(area: "localStorage" | "sessionStorage", name: string): Store<string> {
  try {
    const storage = window[area];
    const store = new Store(storage.getItem(name) ?? "");
    store.subscribe(() => (store.value ? storage.setItem(name, store.value) : storage.removeItem(name)));
    return store;
  } catch {
    return new Store("");
  }
}
