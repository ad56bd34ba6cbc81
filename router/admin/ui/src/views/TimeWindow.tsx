import type { ComponentChildren } from "preact";
import { useQuery } from "../api/queries";
import type { GetTimeSeriesResponse, TenantChoice } from "../api/schema";
import { Name } from "../components/basics";
import { Segmented, Select } from "../components/controls";
import { Loaded } from "../components/status";
import { parseOption, useParams } from "../lib/route";

const WINDOWS = { "300": "5 min", "900": "15 min", "3600": "1 h" };

interface Props {
  title: string;
  children: (series: GetTimeSeriesResponse, windowLabel: string) => ComponentChildren;
}

export const useWindow = () => parseOption(useParams().window, WINDOWS, "300");

function describeTenant({ label, tenant }: TenantChoice): [string, string] {
  if (!tenant) return [label, label === "none" ? "(default)" : "(others)"];
  return [label, tenant === label ? label : `${tenant} (${label})`];
}

/** Loads the time series for the window, model and tenant that the user selects. */
export function TimeWindow({ title, children }: Props) {
  const seconds = useWindow();
  const { model, tenant } = useParams();
  const query = useQuery("GetTimeSeries", { windowSeconds: Number(seconds), model, tenantLabel: tenant }, { keepPrevious: true });
  const models = query.data?.models?.map((each): [string, string] => [each.model, each.model]) ?? [];
  const tenants = query.data?.tenantChoices?.map(describeTenant) ?? [];
  return (
    <>
      <div class="row time-window">
        <h2>{title}</h2>
        <span class="muted">
          <Name text={query.data?.router ?? ""} />
        </span>
        <div class="tools">
          <Select label="Filter by model" param="model" options={[["", "All models"], ...models]} />
          <Select label="Filter by tenant" param="tenant" options={[["", "All tenants"], ...tenants]} />
          <Segmented label="Time window" param="window" options={WINDOWS} value={seconds} />
        </div>
      </div>
      <Loaded query={query}>{(series) => children(series, WINDOWS[seconds])}</Loaded>
    </>
  );
}
