import { call } from "../api/client";
import type { Operation } from "../api/schema";

export interface PrefixAction {
  kind: "pin" | "unpin" | "evict" | "migrate";
  key: string;
  /** The instances that have the whole prefix. */
  holders: string[];
}

export type Action = PrefixAction | { kind: "drain"; instance: string } | { kind: "erase" };

export const ACTIONS = {
  pin: { verb: "Pin", isDestructive: false, effect: "A pin protects the prefix from eviction until you remove it." },
  unpin: { verb: "Unpin", isDestructive: false, effect: "The prefix stays cached, but can be evicted again." },
  migrate: { verb: "Migrate", isDestructive: false, effect: "The destination reads the blocks that it lacks from the source." },
  evict: {
    verb: "Evict",
    isDestructive: true,
    effect: "This removes the prefix and its extensions from host memory and disk. Shared, held and hard-pinned blocks stay.",
  },
  erase: {
    verb: "Erase",
    isDestructive: true,
    effect: "This removes stored KV from all sidecars, disks and the object store, even if it is pinned. It cannot be undone.",
  },
  drain: {
    verb: "Drain",
    isDestructive: true,
    effect: "The instance gets no new requests. Its sidecar waits for those in flight, migrates its cached blocks and exits.",
  },
};

/** Starts an action with the settings from its confirmation form. */
export function startAction(action: Action, form: FormData): Promise<{ operation?: Operation }> {
  const read = (name: string) => String(form.get(name) ?? "");
  if (action.kind === "drain") {
    return call("DrainInstance", { instance: action.instance, timeoutSeconds: Number(read("timeout")), background: true });
  }
  if (action.kind === "erase") {
    return call("EraseCache", {
      tenant: read("tenant"),
      model: read("model"),
      weights: read("weights")
        .split(/[\s,]+/)
        .filter(Boolean),
      noTenant: read("scope") === "noTenant",
      everything: read("scope") === "everything",
      background: true,
    });
  }
  const target = { prefix: { key: action.key }, instance: read("instance") };
  switch (action.kind) {
    case "pin":
      return call("PinPrefix", { ...target, hard: form.has("hard") });
    case "unpin":
      return call("UnpinPrefix", target);
    case "evict":
      return call("EvictPrefix", target);
    case "migrate":
      return call("MigratePrefix", { ...target, destination: read("destination"), move: form.has("move"), background: true });
  }
}
