import type { FunctionComponent } from "preact";
import type { ViewName } from "../lib/route";
import { ActionsView } from "../views/ActionsView";
import { ClusterView } from "../views/cluster/ClusterView";
import { HoldsView } from "../views/HoldsView";
import { LinksView } from "../views/links/LinksView";
import { OverviewView } from "../views/overview/OverviewView";
import { PlacementView } from "../views/placement/PlacementView";
import { RequestsView } from "../views/requests/RequestsView";

export const VIEWS: { name: ViewName; title: string; Component: FunctionComponent }[] = [
  { name: "overview", title: "Overview", Component: OverviewView },
  { name: "placement", title: "Placement", Component: PlacementView },
  { name: "cluster", title: "Cluster", Component: ClusterView },
  { name: "requests", title: "Requests", Component: RequestsView },
  { name: "holds", title: "Holds and tenants", Component: HoldsView },
  { name: "actions", title: "Actions", Component: ActionsView },
  { name: "links", title: "Links", Component: LinksView },
];
