import { useEffect, useState } from "preact/hooks";
import { countHeld, countUsed, formatTier, getCounts, listTiers, useOverview } from "../../api/overview";
import { useQuery } from "../../api/queries";
import type { BlockCounts, Instance } from "../../api/schema";
import { Stat } from "../../components/basics";
import { sum } from "../../lib/collections";
import { formatBytes, formatCount, formatPercent, pluralize } from "../../lib/format";
import { linkWith, navigate, useParams } from "../../lib/route";
import { NoInstances } from "../NoInstances";
import { MapPanel } from "./MapPanel";
import { PrefixPanel } from "./PrefixPanel";
import { SearchBar } from "./SearchBar";
import { Selection } from "./Selection";
import { hasBlocks, type Search } from "./search";

function TierTotal({ tier, instances }: { tier: string; instances: Instance[] }) {
  // An instance without a store or an engine does not report its block size.
  const hasSizes = instances.every((each) => !getCounts(each, tier) || Number(each.blockBytes) > 0);
  const format = hasSizes ? formatBytes : (count: number) => pluralize(count, "block");
  const sumTier = (count: (counts: BlockCounts) => number) =>
    sum(instances, (instance) => {
      const counts = getCounts(instance, tier);
      return counts ? count(counts) * (hasSizes ? Number(instance.blockBytes) : 1) : 0;
    });
  const [used, total] = [sumTier(countUsed), sumTier((counts) => counts.total)];
  const detail = total > 0 ? `of ${format(total)} (${formatPercent(used / total)})` : tier === "object" && "uploaded";
  return (
    <Stat label={formatTier(tier)} detail={detail}>
      {(hasSizes ? formatBytes : formatCount)(used)}
    </Stat>
  );
}

function Totals({ instances }: { instances: Instance[] }) {
  const pools = instances.flatMap((instance) => instance.pools.flatMap(({ counts }) => counts ?? []));
  return (
    <dl class="panel stats">
      {listTiers(instances).map((tier) => (
        <TierTotal key={tier} tier={tier} instances={instances} />
      ))}
      <Stat label="Cached in sidecar pools" detail="blocks">
        {formatCount(sum(pools, ({ cached }) => cached))}
      </Stat>
      <Stat label="Held by requests" detail="blocks">
        {formatCount(sum(pools, countHeld))}
      </Stat>
    </dl>
  );
}

export function PlacementView() {
  const { instances } = useOverview();
  const { prefix: key, request: requestId, instance } = useParams();
  // Keys and request IDs go into the URL. A prompt stays in memory, out of the browser's history.
  const [prompt, setPrompt] = useState<Search>();
  const search = (key && { key }) || (requestId && { requestId }) || prompt;
  const query = useQuery("LocatePrefix", search && { prefix: search });
  useEffect(() => {
    if (key || requestId || instance) scrollTo({ top: 0 });
  }, [key, requestId, instance]);

  function select(next?: Search) {
    setPrompt(next?.key || next?.requestId ? undefined : next);
    navigate(linkWith({ prefix: next?.key, request: next?.requestId }));
  }

  if (instances.length === 0)
    return (
      <div class="panel">
        <NoInstances />
      </div>
    );
  return (
    <>
      <SearchBar onSearch={select} />
      <Totals instances={instances} />
      <div class="split">
        <MapPanel located={query.data && hasBlocks(query.data) ? query.data : undefined}>
          <PrefixPanel selected={query.data?.key} />
        </MapPanel>
        {search && <Selection search={search} query={query} onClose={() => select()} />}
      </div>
    </>
  );
}
