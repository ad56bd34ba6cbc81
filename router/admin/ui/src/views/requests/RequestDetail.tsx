import { useQuery } from "../../api/queries";
import type { CacheLookup, LookupOutcome, RequestRecord } from "../../api/schema";
import { Badge, Fact, Name, Notice, Panel } from "../../components/basics";
import { IconButton } from "../../components/controls";
import { InstanceLink } from "../../components/links";
import { Loaded, State } from "../../components/status";
import { sum } from "../../lib/collections";
import {
  formatAge,
  formatBytes,
  formatCode,
  formatCount,
  formatDuration,
  formatSentence,
  formatTenant,
  MISSING,
  pluralize,
} from "../../lib/format";
import { linkTo, setParams } from "../../lib/route";
import { Routing } from "./Routing";
import { Waterfall } from "./Waterfall";

// A finished request does not change, and each call queries every sidecar.
const REFRESH_SECONDS = 30;

const isHit = (part: LookupOutcome): boolean => part.outcome === "found";

function Lookup({ lookup: { instance, stage, parts } }: { lookup: CacheLookup }) {
  const count = (some: LookupOutcome[]) => sum(some, (part) => part.numBlocks);
  return (
    <li class="lookup">
      <div class="row">
        <InstanceLink name={instance} />
        <span class="muted">{stage}</span>
        <span class="tools">
          {formatCount(count(parts.filter(isHit)))} of {pluralize(count(parts), "block")} hit
        </span>
      </div>
      <span class="meter">
        {parts.map((part) => (
          <i
            key={part.firstBlock}
            style={{ flex: String(part.numBlocks), background: isHit(part) ? "var(--leased)" : "var(--owned)" }}
          />
        ))}
      </span>
      {parts.map((part) => (
        <p key={part.firstBlock}>
          <Badge tone={isHit(part) ? "good" : "warn"}>{formatCode(part.outcome)}</Badge> {pluralize(part.numBlocks, "block")}{" "}
          <span class="muted">
            {part.detail}
            {part.secondsBefore !== undefined && ` (${formatAge(part.secondsBefore)} earlier)`}
          </span>
        </p>
      ))}
    </li>
  );
}

function Misses({ request, descriptions }: { request: RequestRecord; descriptions: Record<string, string> }) {
  return (
    <>
      <h3>Why it missed the cache</h3>
      <ul class="stack" aria-label="Misses">
        {request.misses.map(({ cause, numTokens, detail }) => (
          <li key={`${cause} ${detail}`}>
            <Badge tone="warn">{formatCode(cause)}</Badge> {pluralize(numTokens, "token")}
            {detail && `: ${detail}`}
            <p class="muted">{descriptions[cause]}</p>
          </li>
        ))}
      </ul>
    </>
  );
}

function Summary({ request, descriptions }: { request: RequestRecord; descriptions: Record<string, string> }) {
  const { failure, routing, ttftSeconds, numPromptTokens, numOutputTokens } = request;
  const transferBytes = Number(request.transferBytes);
  return (
    <>
      {failure && <Notice tone="bad">{formatSentence(failure.message)}</Notice>}
      <dl class="facts">
        <Fact label="Outcome">
          <State state={request.outcome} />
        </Fact>
        {failure && <Fact label="Status">{failure.status}</Fact>}
        {failure?.limit && <Fact label="Limit">{failure.limit}</Fact>}
        <Fact label="Duration">{formatDuration(request.durationSeconds)}</Fact>
        <Fact label="TTFT">{ttftSeconds === undefined ? MISSING : formatDuration(ttftSeconds)}</Fact>
        <Fact label="Attempts">{request.numAttempts}</Fact>
        <Fact label="Model">
          <Name text={request.model || MISSING} />
        </Fact>
        <Fact label="Tenant">
          <Name text={formatTenant(request.tenant)} />
        </Fact>
        <Fact label="Tokens in / out">
          {numPromptTokens ? `${formatCount(numPromptTokens)} / ${formatCount(numOutputTokens)}` : MISSING}
        </Fact>
        <Fact label="KV transfer">
          {[transferBytes && formatBytes(transferBytes), request.path].filter(Boolean).join(", ") || MISSING}
        </Fact>
      </dl>
      <Waterfall request={request} />
      {request.misses.length > 0 && <Misses request={request} descriptions={descriptions} />}
      {routing && <Routing routing={routing} />}
    </>
  );
}

export function RequestDetail({ id }: { id: string }) {
  const query = useQuery("ExplainRequest", { requestId: id }, { intervalSeconds: REFRESH_SECONDS });
  return (
    <aside class="broad">
      <Panel
        title="Request details"
        tools={
          <>
            <a href={linkTo("placement", { request: id })}>Show on map</a>
            <IconButton icon="close" label="Close details" onClick={() => setParams({ id: "" })} />
          </>
        }
      >
        <Loaded query={query}>
          {({ request, lookups, missDescriptions }) => (
            <div class="stack padded">
              <code>{id}</code>
              {request ? (
                <Summary request={request} descriptions={missDescriptions} />
              ) : (
                <Notice tone="info">There are no timings for the request. It is still running, or is too old.</Notice>
              )}
              <h3>Cache lookups</h3>
              {lookups.length === 0 ? (
                <p class="muted">No sidecar has a lookup on record for this request.</p>
              ) : (
                <ul class="stack">
                  {lookups.map((each) => (
                    <Lookup key={`${each.instance} ${each.requestId} ${each.stage}`} lookup={each} />
                  ))}
                </ul>
              )}
            </div>
          )}
        </Loaded>
      </Panel>
    </aside>
  );
}
