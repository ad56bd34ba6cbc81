import { createContext } from "preact";
import { useContext } from "preact/hooks";
import type { Tone } from "../components/basics";
import type { BlockCounts, GetClusterResponse, Instance, Link } from "./schema";

/** Sums up what clients get. A router that only observes KV stores is whole without being ready. */
export function assessHealth(cluster: GetClusterResponse | undefined, instances: Instance[]): { label: string; tone: Tone } {
  const isServing = cluster?.serving || cluster?.ready;
  if (!cluster || !(isServing || cluster.whole)) return { label: "Not serving", tone: "bad" };
  const felt = cluster.warnings.filter(({ affectsClients }) => affectsClients);
  if (felt.some(({ severity }) => severity === "error")) return { label: "Failing", tone: "bad" };
  const isWhole = cluster.whole && instances.every(({ state }) => state === "ready");
  if (!isWhole || felt.length > 0) return { label: "Degraded", tone: "bad" };
  return isServing ? { label: "Healthy", tone: "good" } : { label: "Only observing", tone: "info" };
}

/** The data that the shell polls once for all views. */
export const Overview = createContext({
  isAdmin: false,
  instances: [] as Instance[],
  links: [] as Link[],
  models: [] as string[],
  health: assessHealth(undefined, []),
  numProblems: 0,
  securityWarnings: [] as string[],
});
export const useOverview = () => useContext(Overview);

export const formatRole = ({ role, duty }: Instance): string => (duty ? `${role} (${duty})` : role);

export const TIERS: Record<string, string> = {
  engine: "Engine cache",
  host: "Host memory",
  disk: "Disk",
  object: "Object store",
};
export const formatTier = (tier: string): string => TIERS[tier] ?? tier;
export const getCounts = (instance: Instance, tier: string) => instance.tiers.find((each) => each.tier === tier)?.counts;
export const countHeld = (counts: BlockCounts): number => counts.owned + counts.leased + counts.quarantined;
export const countUsed = (counts: BlockCounts): number => counts.cached + countHeld(counts);

/** Returns the tiers that at least one instance has, fastest first. */
export const listTiers = (instances: Instance[]): string[] =>
  Object.keys(TIERS).filter((tier) => instances.some((each) => getCounts(each, tier)));
