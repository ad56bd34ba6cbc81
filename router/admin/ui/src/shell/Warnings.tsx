import { useOverview } from "../api/overview";
import type { ClusterWarning } from "../api/schema";
import { Dialog } from "../components/Dialog";
import { getTone } from "../components/status";
import { unique } from "../lib/collections";
import { closeDialog } from "../lib/dialogs";

const MAX_LINES = 3;

/** Shows the warnings of one severity as a banner. Equal messages are merged, and a long list is folded. */
function Banner({ severity, warnings }: { severity: string; warnings: ClusterWarning[] }) {
  const lines = unique(warnings.map(({ message }) => message)).map((message) => <p key={message}>{message}</p>);
  return (
    <div class={`notice ${getTone(severity)}`} role="status" aria-label={`Cluster ${severity}s`}>
      {lines.slice(0, MAX_LINES)}
      {lines.length > MAX_LINES && (
        <details>
          <summary>{lines.length - MAX_LINES} more</summary>
          {lines.slice(MAX_LINES)}
        </details>
      )}
    </div>
  );
}

export function Warnings({ warnings }: { warnings: ClusterWarning[] }) {
  return (
    <>
      {unique(warnings.map(({ severity }) => severity)).map((severity) => (
        <Banner key={severity} severity={severity} warnings={warnings.filter((each) => each.severity === severity)} />
      ))}
    </>
  );
}

export function SecurityDialog() {
  return (
    <Dialog title="Security" onClose={closeDialog}>
      <div class="stack">
        {useOverview().securityWarnings.map((message) => (
          <p key={message}>{message}</p>
        ))}
      </div>
    </Dialog>
  );
}
