import type { ComponentChildren } from "preact";
import { useQuery } from "../api/queries";
import type { GetTimeSeriesResponse } from "../api/schema";
import { Name } from "../components/basics";
import { Segmented } from "../components/controls";
import { Loaded } from "../components/status";
import { parseOption, useParams } from "../lib/route";

const WINDOWS = { "300": "5 min", "900": "15 min", "3600": "1 h" };

interface Props {
  title: string;
  children: (series: GetTimeSeriesResponse, windowLabel: string) => ComponentChildren;
}

/** Loads the time series for a window that the user selects. */
export function TimeWindow({ title, children }: Props) {
  const seconds = parseOption(useParams().window, WINDOWS, "300");
  const query = useQuery("GetTimeSeries", { windowSeconds: Number(seconds) }, { keepPrevious: true });
  return (
    <>
      <div class="row time-window">
        <h2>{title}</h2>
        <span class="muted">
          <Name text={query.data?.router ?? ""} />
        </span>
        <div class="tools">
          <Segmented label="Time window" param="window" options={WINDOWS} value={seconds} />
        </div>
      </div>
      <Loaded query={query}>{(series) => children(series, WINDOWS[seconds])}</Loaded>
    </>
  );
}
