import type { ComponentChildren } from "preact";
import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import { formatRole, useOverview } from "../../api/overview";
import { useQuery } from "../../api/queries";
import type { BlockMap, Instance, LocatePrefixResponse } from "../../api/schema";
import { Empty, Legend, Panel } from "../../components/basics";
import { Filter, Pager, Segmented } from "../../components/controls";
import { Loaded } from "../../components/status";
import { matchesFilter } from "../../lib/collections";
import { formatCount } from "../../lib/format";
import { linkWith, type Params, parseOption, useParams } from "../../lib/route";
import type { Appearance } from "./BlockGrid";
import { assignTenantColors, COLOR_MODES, type ColorMode, createPalette } from "./cells";
import { InstanceCard } from "./InstanceCard";
import { InstanceMap, MAX_ZOOMED_CELLS } from "./InstanceMap";

const MAX_LARGE_CARDS = 9;
const MAX_CARDS_PER_PAGE = 64;

function usePalette(mode: ColorMode, maps: BlockMap[] | undefined) {
  const tenantColors = useRef(new Map<string, string>());
  return useMemo(() => {
    if (mode === "tenant" && maps) tenantColors.current = assignTenantColors(maps, tenantColors.current);
    return createPalette(mode, tenantColors.current);
  }, [mode, maps]);
}

function parseZoom(instance: Instance, params: Params) {
  const tiers = instance.tiers.map(({ tier }) => tier);
  const tier = [params.tier, "host"].find((each) => each && tiers.includes(each)) ?? tiers[0];
  const range = /^(\d{1,9})-(\d{1,9})$/.exec(params.blocks ?? "");
  return {
    instance: instance.name,
    tier,
    maxCells: MAX_ZOOMED_CELLS,
    ...(range && { start: Number(range[1]), end: Number(range[2]) + 1 }),
  };
}

function Cards({ instances, ...rest }: Appearance & { instances: Instance[]; maps: BlockMap[]; isCompact: boolean }) {
  const [wantedPage, setPage] = useState(0);
  useEffect(() => setPage(0), [rest.located?.key]);
  if (instances.length === 0) return <Empty title="No instance matches the filter" />;
  // In a large cluster, degraded instances and the longest matches must not be below the fold.
  const matches = new Map(rest.located?.matches.map((each) => [each.instance, each.numCachedBlocks]));
  const rank = ({ name, state }: Instance) => (state === "ready" ? (matches.get(name) ?? 0) : Number.MAX_SAFE_INTEGER);
  const ordered = rest.isCompact ? instances.toSorted((a, b) => rank(b) - rank(a)) : instances;
  const page = Math.min(wantedPage, Math.ceil(ordered.length / MAX_CARDS_PER_PAGE) - 1);
  const start = page * MAX_CARDS_PER_PAGE;
  const end = Math.min(start + MAX_CARDS_PER_PAGE, ordered.length);
  return (
    <>
      <div class={rest.isCompact ? "cards compact" : "cards"}>
        {ordered.slice(start, end).map((each) => (
          <InstanceCard key={each.name} instance={each} {...rest} />
        ))}
      </div>
      <Pager
        label={`${start + 1}–${end} of ${formatCount(ordered.length)}`}
        onPrevious={page > 0 ? () => setPage(page - 1) : undefined}
        onNext={end < ordered.length ? () => setPage(page + 1) : undefined}
      />
    </>
  );
}

/** `children` appear below the map once it has loaded, so that their queries do not delay it. */
export function MapPanel({ located, children }: { located?: LocatePrefixResponse; children: ComponentChildren }) {
  const params = useParams();
  const { instances } = useOverview();
  const shown = instances.filter((each) => matchesFilter(params.filter, each.name, formatRole(each), each.model));
  const isCompact = shown.length > MAX_LARGE_CARDS;
  const focused = instances.find(({ name }) => name === params.instance);
  const zoom = focused && parseZoom(focused, params);
  const query = useQuery("GetBlockMap", zoom ?? { maxCells: isCompact ? 128 : 512 }, { keepPrevious: true });
  const mode = parseOption(params.color, COLOR_MODES, "state");
  const palette = usePalette(mode, query.data?.maps);

  function renderMaps({ maps }: { maps: BlockMap[] }) {
    const props = { maps, palette, located };
    if (focused) return <InstanceMap instance={focused} tier={zoom?.tier} {...props} />;
    if (params.instance) return <Empty title={`${params.instance} is not in the cluster`} />;
    return <Cards instances={shown} isCompact={isCompact} {...props} />;
  }

  return (
    <div class="stack">
      <Panel
        title="Block map"
        note={params.instance && <a href={linkWith({ instance: "", tier: "", blocks: "" })}>← All instances</a>}
        tools={
          <>
            {!params.instance && <Filter label="Filter instances" />}
            <Segmented label="Color by" param="color" options={COLOR_MODES} value={mode} />
          </>
        }
      >
        <Legend entries={located ? [{ label: "selected prefix", color: "match" }, ...palette.legend] : palette.legend} />
        <Loaded query={query}>{renderMaps}</Loaded>
      </Panel>
      {(query.data || query.error) && children}
    </div>
  );
}
