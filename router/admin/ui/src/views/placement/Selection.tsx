import { ActionButton } from "../../actions/ActionButton";
import { formatTier } from "../../api/overview";
import type { Query } from "../../api/queries";
import type { LocatePrefixResponse, PrefixMatch } from "../../api/schema";
import { Badge, Empty, Fact, Meter, Name, Notice, Panel } from "../../components/basics";
import { IconButton } from "../../components/controls";
import { PrefixLink } from "../../components/links";
import { Loaded } from "../../components/status";
import { formatCount, pluralize } from "../../lib/format";
import { linkTo, linkWith } from "../../lib/route";
import { countBlocks, countTokens, hasBlocks, type Search } from "./search";

function Replica({ match }: { match: PrefixMatch }) {
  const total = Math.max(match.numBlocks, countBlocks(match));
  return (
    <li class="replica">
      <span class="row">
        <strong>
          <Name text={match.instance} />
        </strong>
        {match.pin && <Badge tone="info">{match.pin} pin</Badge>}
      </span>
      {match.tiers.map(({ tier, numBlocks }) => (
        <a key={tier} href={linkWith({ instance: match.instance, tier, blocks: "" })}>
          {formatTier(tier)} <Meter fraction={numBlocks / total} color="match" />
          <span class="muted">
            {formatCount(numBlocks)} of {pluralize(total, "block")}
          </span>
        </a>
      ))}
    </li>
  );
}

function Found({ located: { key, matches }, tenant }: { located: LocatePrefixResponse; tenant?: string }) {
  const found = matches
    .filter(({ tiers }) => tiers.length > 0)
    .sort((a, b) => b.numCachedBlocks * b.blockTokens - a.numCachedBlocks * a.blockTokens);
  const longest = found.find((match) => key && match.key === key);
  // The leading blocks of a prompt that is gone, such as a system prompt, belong to other prompts.
  const isPartial = longest !== undefined && longest.numCachedBlocks < longest.numBlocks;
  const holders = found.filter((match) => match.key === key).map(({ instance }) => instance);
  return (
    <div class="stack padded">
      <dl class="facts">
        {key && (
          <Fact label="Key">
            <PrefixLink blockKey={key} />
          </Fact>
        )}
        <Fact label="Longest match">{pluralize(countTokens(found), "token")}</Fact>
        <Fact label="Instances">
          {found.length} of {matches.length}
        </Fact>
        {tenant && (
          <Fact label="Tenant">
            <Name text={tenant} />
          </Fact>
        )}
      </dl>
      {isPartial && (
        <Notice tone="warn">
          Actions apply to the {pluralize(longest.numCachedBlocks, "leading block")} in host memory or on disk. Other prompts may
          start the same way. To evict them all, select the key first.
        </Notice>
      )}
      {key && (
        <div class="row">
          {(["pin", "unpin", "migrate"] as const).map((kind) => (
            <ActionButton key={kind} action={{ kind, key, holders }} />
          ))}
          {!isPartial && <ActionButton action={{ kind: "evict", key, holders }} />}
        </div>
      )}
      <ul class="stack">
        {found.map((match) => (
          <Replica key={match.instance} match={match} />
        ))}
      </ul>
    </div>
  );
}

function explainAbsence(search: Search, { matches }: LocatePrefixResponse): string {
  if (search.key) return "No instance has all blocks up to this key. They were evicted, or were never stored.";
  if (search.requestId && matches.some(({ numBlocks }) => numBlocks > 0)) return "Its blocks were evicted, or were never stored.";
  if (search.requestId)
    return "No sidecar remembers the blocks of a request with this ID. If you meant a prompt, it is not cached, or is shorter than one block.";
  if (matches.length > 0 && matches.every(({ numBlocks }) => numBlocks === 0))
    return "The prompt is shorter than one block, and only full blocks are cached.";
  return "A prompt must match from its first token, with the same model, tenant and cache salt.";
}

/** Lists where the selected prefix is cached, and offers the actions on it. */
export function Selection({
  search,
  query,
  onClose,
}: {
  search: Search;
  query: Query<LocatePrefixResponse>;
  onClose: () => void;
}) {
  const note = search.requestId ? (
    <a href={linkTo("requests", { id: search.requestId })}>View request</a>
  ) : (
    search.chat && "as a chat message"
  );
  return (
    <aside>
      <Panel title="Selected prefix" note={note} tools={<IconButton icon="close" label="Clear selection" onClick={onClose} />}>
        <Loaded query={query}>
          {(located) =>
            hasBlocks(located) ? (
              <Found located={located} tenant={search.tenant} />
            ) : (
              <Empty title="Not cached on any instance">{explainAbsence(search, located)}</Empty>
            )
          }
        </Loaded>
      </Panel>
    </aside>
  );
}
