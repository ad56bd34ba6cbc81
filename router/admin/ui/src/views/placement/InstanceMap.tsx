import { ActionButton } from "../../actions/ActionButton";
import { formatRole, formatTier } from "../../api/overview";
import type { BlockMap, Instance } from "../../api/schema";
import { Empty, Notice } from "../../components/basics";
import { IconButton } from "../../components/controls";
import { getTone, State } from "../../components/status";
import { formatBytes, formatCount, formatSentence, pluralize } from "../../lib/format";
import { linkTo, linkWith, navigate } from "../../lib/route";
import { PoolTable } from "../PoolTable";
import { type Appearance, BlockGrid } from "./BlockGrid";
import { type Cell, centerSpan, findMatch, formatSpan } from "./cells";

export const MAX_ZOOMED_CELLS = 4096;

function ZoomableGrid({ map, ...appearance }: Appearance & { map: BlockMap }) {
  const [center, size] = [(map.start + map.end) / 2, map.end - map.start];
  const match = findMatch(appearance.located, map.instance, map.tier);

  function zoom(newCenter: number, newSize: number) {
    const { start, end } = centerSpan(newCenter, newSize, map.numBlocks);
    navigate(linkWith({ blocks: end - start < map.numBlocks ? `${start}-${end - 1}` : "" }));
  }

  function select(cell: Cell) {
    if (map.blocksPerCell > 1) zoom(cell.start, Math.max(size / 16, MAX_ZOOMED_CELLS / 4));
    else if (cell.key) navigate(linkWith({ prefix: cell.key, request: "" }));
  }

  return (
    <>
      <div class="row">
        <span>
          <strong>{formatSpan(map)}</strong> of {formatCount(map.numBlocks)}
        </span>
        {match && <mark>{formatCount(match.numBlocks)} found</mark>}
        <span class="muted">
          {pluralize(map.blocksPerCell, "block")} per cell. Drag to zoom
          {map.keys.some(Boolean) && ", or click a block to select its prefix"}.
        </span>
        <div class="tools zoom">
          <IconButton icon="left" label="Earlier blocks" disabled={map.start === 0} onClick={() => zoom(center - size, size)} />
          <span class="viewport">
            <i style={{ left: `${(100 * map.start) / map.numBlocks}%`, width: `${(100 * size) / map.numBlocks}%` }} />
          </span>
          <IconButton
            icon="right"
            label="Later blocks"
            disabled={map.end >= map.numBlocks}
            onClick={() => zoom(center + size, size)}
          />
          <IconButton icon="minus" label="Zoom out" disabled={size >= map.numBlocks} onClick={() => zoom(center, size * 4)} />
          <IconButton icon="plus" label="Zoom in" onClick={() => zoom(match?.ranges[0]?.start ?? center, size / 4)} />
        </div>
      </div>
      <BlockGrid map={map} height={240} controls={{ zoom, select }} {...appearance} />
    </>
  );
}

/** Shows one tier of one instance in detail. */
export function InstanceMap({
  instance,
  tier,
  maps,
  ...appearance
}: Appearance & { instance: Instance; tier?: string; maps: BlockMap[] }) {
  const { name, state, cause, blockTokens, blockBytes } = instance;
  const map = maps.find((each) => each.instance === name && each.tier === tier && each.end > each.start);
  const { note, isUnknown } = instance.tiers.find((each) => each.tier === tier) ?? {};
  const facts = [
    formatRole(instance),
    instance.model,
    blockTokens && `${blockTokens} tokens per block`,
    Number(blockBytes) && `${formatBytes(Number(blockBytes))} each`,
  ];
  return (
    <>
      <div class="stack padded">
        <div class="row wrap">
          <h3>{name}</h3>
          <State state={state} />
          <span class="muted">{facts.filter(Boolean).join(" · ")}</span>
          <div class="tools">
            <a href={linkTo("requests", { instance: name })}>Requests</a>
            <a href={linkTo("holds", { instance: name })}>Holds</a>
            <fieldset class="segmented" aria-label="Tier">
              {instance.tiers.map((each) => (
                <button
                  key={each.tier}
                  type="button"
                  aria-pressed={each.tier === tier}
                  onClick={() => navigate(linkWith({ tier: each.tier, blocks: "" }))}
                >
                  {formatTier(each.tier)}
                </button>
              ))}
            </fieldset>
            {instance.pools.length > 0 && <ActionButton action={{ kind: "drain", instance: name }} />}
          </div>
        </div>
        {cause && <Notice tone={getTone(state)}>{cause}</Notice>}
        {isUnknown ? (
          <p class="unknown">The contents are unknown.</p>
        ) : map ? (
          <ZoomableGrid map={map} {...appearance} />
        ) : (
          <Empty title="No block map">{tier === "object" && "The object store is shared and has no fixed slots."}</Empty>
        )}
        {note && <p class="muted">{formatSentence(note)}</p>}
      </div>
      <PoolTable pools={instance.pools} />
    </>
  );
}
