import { useOverview } from "../api/overview";
import { getRefreshSeconds, paused } from "../api/queries";
import { Badge } from "../components/basics";
import { Icon, IconButton } from "../components/controls";
import { dialog } from "../lib/dialogs";
import { formatAge } from "../lib/format";
import { linkTo, route } from "../lib/route";
import { useStore } from "../lib/store";
import { toggleTheme } from "../lib/theme";
import { VIEWS } from "./views";

function Status() {
  const { instances, isAdmin, health, securityWarnings } = useOverview();
  const isPaused = useStore(paused);
  const numReady = instances.filter(({ state }) => state === "ready").length;
  return (
    <>
      <a href={linkTo("cluster")}>
        <Badge tone={health.tone}>
          {health.label}: {numReady} of {instances.length} ready
        </Badge>
      </a>
      {securityWarnings.length > 0 && (
        <button type="button" class="warn" onClick={() => dialog.set("security")}>
          Not secured
        </button>
      )}
      <button
        type="button"
        class={isPaused ? "warn" : ""}
        title={`Pause or resume updates, which come every ${formatAge(getRefreshSeconds())}`}
        onClick={() => paused.set(!isPaused)}
      >
        <Icon name={isPaused ? "play" : "pause"} />
        {isPaused ? "Paused" : "Live"}
      </button>
      <button type="button" onClick={() => dialog.set("key")}>
        <Icon name={isAdmin ? "unlock" : "lock"} />
        {isAdmin ? "Admin" : "Read-only"}
      </button>
    </>
  );
}

export function TopBar({ isConnected }: { isConnected: boolean }) {
  const { view } = useStore(route);
  return (
    <header class="topbar">
      <h1>
        <svg viewBox="0 0 20 20" aria-hidden="true">
          <path d="M0 13h20l-4 6H4zM4 7h5v5H4zm6 0h5v5h-5zm0-6h5v5h-5z" />
        </svg>
        kvferry
      </h1>
      <nav>
        {VIEWS.map(({ name, title }) => (
          <a key={name} href={linkTo(name)} aria-current={name === view ? "page" : undefined}>
            {title}
          </a>
        ))}
      </nav>
      <div class="tools">
        {isConnected && <Status />}
        <IconButton icon="theme" label="Switch theme" onClick={toggleTheme} />
        <IconButton icon="help" label="Keyboard shortcuts" onClick={() => dialog.set("help")} />
      </div>
    </header>
  );
}
