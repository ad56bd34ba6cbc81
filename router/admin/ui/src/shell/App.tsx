import { useEffect } from "preact/hooks";
import { ActionDialog } from "../actions/ActionDialog";
import { apiKey, MAX_PAGE_SIZE } from "../api/client";
import { assessHealth, Overview } from "../api/overview";
import { cacheSeconds, refreshAll, useQuery } from "../api/queries";
import type { GetSessionResponse } from "../api/schema";
import { Empty, Notice, Panel } from "../components/basics";
import { Dialog } from "../components/Dialog";
import { unique } from "../lib/collections";
import { closeDialog, dialog } from "../lib/dialogs";
import { formatCount, formatSentence } from "../lib/format";
import { route } from "../lib/route";
import { Store, useStore } from "../lib/store";
import { KeyForm } from "./KeyForm";
import { HelpDialog } from "./shortcuts";
import { TopBar } from "./TopBar";
import { VIEWS } from "./views";
import { SecurityDialog, Warnings } from "./Warnings";

const OVERDUE_SECONDS = 5;
const SESSION_REFRESH_SECONDS = 15;

const numSignOuts = new Store(0);
apiKey.subscribe(() => (apiKey.value ? refreshAll() : numSignOuts.set(numSignOuts.value + 1)));

function CurrentView() {
  const { view: name } = useStore(route);
  const view = VIEWS.find((each) => each.name === name);
  useEffect(() => {
    document.title = `${view?.title ?? "Not found"} · kvferry`;
    scrollTo({ top: 0 });
  }, [view]);
  return view ? <view.Component /> : <Empty title="This view does not exist">Choose one from the bar above.</Empty>;
}

function CurrentDialog({ session }: { session?: GetSessionResponse }) {
  const open = useStore(dialog);
  if (open === "help") return <HelpDialog version={session?.version} />;
  if (open === "security") return <SecurityDialog />;
  if (!open || !session) return null;
  if (open !== "key" && session.isAdmin) return <ActionDialog action={open} />;
  return (
    <Dialog title="Admin key" onClose={closeDialog}>
      <KeyForm session={session} />
    </Dialog>
  );
}

function Dashboard() {
  const session = useQuery("GetSession", {}, { intervalSeconds: SESSION_REFRESH_SECONDS });
  const isLocked = session.error?.isDenied;
  const cluster = useQuery("GetCluster", isLocked ? undefined : {}, { overdueSeconds: OVERDUE_SECONDS });
  const listing = useQuery("ListInstances", isLocked ? undefined : { pageSize: MAX_PAGE_SIZE });
  const error = cluster.error ?? listing.error ?? session.error;
  const isLoaded = Boolean(session.data && cluster.data && listing.data);

  useEffect(() => cacheSeconds.set(cluster.data?.refreshSeconds ?? 0), [cluster.data]);
  // A router that comes back may have other keys, so the session must not wait for its next poll.
  const isFailing = Boolean(cluster.error);
  useEffect(() => (isFailing ? refreshAll : undefined), [isFailing]);

  const warnings = cluster.data?.warnings ?? [];
  const problems = warnings.filter(({ isSecurity }) => !isSecurity);
  const overview = {
    isAdmin: session.data?.isAdmin ?? false,
    instances: listing.data?.instances ?? [],
    links: cluster.data?.links ?? [],
    models: cluster.data?.models ?? [],
    health: assessHealth(cluster.data, listing.data?.instances ?? []),
    numProblems: unique(problems.map(({ message }) => message)).length,
    securityWarnings: warnings.flatMap(({ isSecurity, message }) => (isSecurity ? message : [])),
  };
  return (
    <Overview.Provider value={overview}>
      <TopBar isConnected={isLoaded && !error} />
      {error?.isDenied ? (
        <main>
          <div class="sign-in">
            <Panel title="Sign in">
              <div class="padded">
                <KeyForm />
              </div>
            </Panel>
          </div>
        </main>
      ) : (
        <main class={error ? "stack stale" : "stack"}>
          {error && (
            <Notice tone="bad">
              {formatSentence(error.message)} {isLoaded && "The data below is out of date."} Retrying…
            </Notice>
          )}
          <Warnings warnings={problems} />
          {listing.data?.nextPageToken && (
            <Notice tone="warn">Only the first {formatCount(MAX_PAGE_SIZE)} instances are shown.</Notice>
          )}
          {isLoaded ? (
            <CurrentView />
          ) : (
            !error && (
              <div class="empty muted" aria-busy="true">
                Loading…
              </div>
            )
          )}
        </main>
      )}
      <CurrentDialog session={session.data} />
    </Overview.Provider>
  );
}

export function App() {
  // Remounting discards everything that was loaded or typed before signing out.
  return <Dashboard key={useStore(numSignOuts)} />;
}
