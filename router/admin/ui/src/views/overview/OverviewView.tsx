import { useOverview } from "../../api/overview";
import { useQuery } from "../../api/queries";
import type { GetSavingsResponse, GetTimeSeriesResponse } from "../../api/schema";
import { Empty, Notice, Panel, Stat } from "../../components/basics";
import { Segmented } from "../../components/controls";
import { Loaded } from "../../components/status";
import { formatCompact, formatPercent, pluralize } from "../../lib/format";
import { parseOption, useParams } from "../../lib/route";
import { NoInstances } from "../NoInstances";
import { TimeWindow } from "../TimeWindow";
import { Latency } from "./Latency";
import { countTokens, formatTotalTime, Shares } from "./Shares";
import { SizePlot } from "./SizePlot";
import { Traffic, TrafficStats } from "./Traffic";

const SOURCES: Record<string, string> = {
  engine: "Engine cache",
  memory: "Host memory",
  disk: "Disk",
  peer: "Other instances",
  objects: "Object store",
};
const VIEWPOINTS = { router: "Routed requests", store: "All store lookups" };

function Headline({ series }: { series: GetTimeSeriesResponse }) {
  const { instances, health, numProblems } = useOverview();
  const numReady = instances.filter(({ state }) => state === "ready").length;
  return (
    <dl class="panel stats" aria-label="Summary">
      <Stat label="Status" detail={`${numReady} of ${instances.length} ready`}>
        {health.label}
      </Stat>
      <Stat label="Needs attention" detail={numProblems > 0 && "above"}>
        {numProblems > 0 ? pluralize(numProblems, "problem") : "Nothing"}
      </Stat>
      <TrafficStats series={series} />
    </dl>
  );
}

function SavingsHeadline({ savings }: { savings: GetSavingsResponse }) {
  const numSaved = countTokens(savings.saved);
  const numTokens = Number(savings.numPromptTokens);
  return (
    <dl class="panel stats" aria-label="Savings">
      <Stat label="Cache hit ratio" detail={`of ${formatCompact(numTokens)} prompt tokens`}>
        {formatPercent(numSaved / numTokens)}
      </Stat>
      <Stat label="Prefill time saved" detail="estimated">
        {formatTotalTime(savings.saved)}
      </Stat>
    </dl>
  );
}

function Misses({ savings: { requestMisses, storeMisses } }: { savings: GetSavingsResponse }) {
  // Behind another router, this one may still see a few requests. They must not hide the rest.
  const isRouted = 2 * countTokens(requestMisses) >= countTokens(storeMisses);
  const viewpoint = parseOption(useParams().misses, VIEWPOINTS, isRouted ? "router" : "store");
  const misses = viewpoint === "router" ? requestMisses : storeMisses;
  return (
    <Panel
      title="Lost to misses"
      note={misses.some(({ seconds }) => seconds) && `${formatTotalTime(misses)} of prefill`}
      tools={<Segmented label="Misses of" param="misses" options={VIEWPOINTS} value={viewpoint} />}
    >
      <Shares
        title="Cause"
        shares={misses}
        total={countTokens(misses)}
        color="category-1"
        hasDescriptions
        empty={<Empty title="No misses on record" />}
      />
    </Panel>
  );
}

function Caches() {
  const { instances } = useOverview();
  const query = useQuery("GetSavings", {});
  if (instances.length === 0)
    return (
      <div class="panel">
        <NoInstances />
      </div>
    );
  return (
    <Loaded query={query}>
      {(savings) => (
        <>
          <div class="row">
            <h2>Caches</h2>
            <span class="muted">All models and tenants</span>
          </div>
          <SavingsHeadline savings={savings} />
          <div class="halves">
            <Panel title="Saved by caches" note="Whichever router sent the requests">
              <Shares
                title="Source"
                shares={savings.saved}
                total={Number(savings.numPromptTokens)}
                color="category-2"
                labels={SOURCES}
              />
              {savings.notes.map((note) => (
                <Notice key={note} tone="info">
                  {note}
                </Notice>
              ))}
            </Panel>
            <Panel title="Would more memory pay?" note="Predicted hit ratio of the stores' host memory">
              <SizePlot predictions={savings.predictions} storeBytes={Number(savings.storeBytes)} />
            </Panel>
          </div>
          <Misses savings={savings} />
        </>
      )}
    </Loaded>
  );
}

export function OverviewView() {
  const { instances } = useOverview();
  return (
    <>
      <TimeWindow title="Requests">
        {(series, windowLabel) => (
          <>
            <Headline series={series} />
            <Traffic series={series} windowLabel={windowLabel} />
            {instances.length > 0 && <Latency series={series} windowLabel={windowLabel} />}
          </>
        )}
      </TimeWindow>
      <Caches />
    </>
  );
}
