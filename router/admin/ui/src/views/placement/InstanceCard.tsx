import { countUsed, formatRole, formatTier } from "../../api/overview";
import type { BlockMap, Instance, TierUsage } from "../../api/schema";
import { Name } from "../../components/basics";
import { getTone, State } from "../../components/status";
import { formatCount, formatPercent, pluralize } from "../../lib/format";
import { linkWith } from "../../lib/route";
import { type Appearance, BlockGrid } from "./BlockGrid";
import { findMatch } from "./cells";

interface Props extends Appearance {
  instance: Instance;
  maps: BlockMap[];
  isCompact: boolean;
}

function describeUsage({ counts, tier, isUnknown }: TierUsage, isCompact: boolean): string {
  if (!counts) return "";
  if (isUnknown) return isCompact ? "?" : "contents unknown";
  if (!counts.total) return `${formatCount(counts.cached)} ${tier === "object" ? "uploaded" : "cached"}`;
  return isCompact
    ? formatPercent(countUsed(counts) / counts.total)
    : `${formatCount(countUsed(counts))} / ${pluralize(counts.total, "block")}`;
}

function Tier({ instance, usage, maps, isCompact, ...appearance }: Props & { usage: TierUsage }) {
  const map = maps.find((each) => each.instance === instance.name && each.tier === usage.tier);
  const match = findMatch(appearance.located, instance.name, usage.tier);
  return (
    <a class="tier" href={linkWith({ instance: instance.name, tier: usage.tier })}>
      <div class="row" title={usage.note}>
        {isCompact ? usage.tier : formatTier(usage.tier)}

        <span class="tools">{match ? <mark>{formatCount(match.numBlocks)} found</mark> : describeUsage(usage, isCompact)}</span>
      </div>
      {usage.isUnknown ? (
        <p class="unknown">{!isCompact && usage.note}</p>
      ) : (
        map && <BlockGrid map={map} height={isCompact ? 18 : 76} {...appearance} />
      )}
    </a>
  );
}

export function InstanceCard(props: Props) {
  const { name, state, cause, model, tiers } = props.instance;
  return (
    <article class="card" data-tone={getTone(state)} aria-label={name}>
      <header>
        <h3>
          <a href={linkWith({ instance: name })}>
            <Name text={name} />
          </a>
        </h3>
        {!props.isCompact && (
          <span class="muted">
            <Name text={[formatRole(props.instance), model].filter(Boolean).join(" · ")} />
          </span>
        )}
        {(state !== "ready" || !props.isCompact) && <State state={state} />}
      </header>
      {cause && (
        <p class="cause" title={cause}>
          {cause}
        </p>
      )}
      {tiers.map((usage) => (
        <Tier key={usage.tier} usage={usage} {...props} />
      ))}
      {tiers.length === 0 && !cause && <p class="muted">No sidecar reports blocks for this instance.</p>}
    </article>
  );
}
