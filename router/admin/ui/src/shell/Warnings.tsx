import type { ClusterWarning } from "../api/schema";
import { getTone } from "../components/status";
import { unique } from "../lib/collections";

const MAX_NAMES = 3;
const MAX_LINES = 3;

function Warning({ message, warnings }: { message: string; warnings: ClusterWarning[] }) {
  const names = warnings.flatMap((each) => (each.message === message && !message.includes(each.instance) && each.instance) || []);
  const rest = names.length > MAX_NAMES ? ` and ${names.length - MAX_NAMES} more` : "";
  return (
    <p>
      {names.length > 0 && (
        <strong title={names.join(", ")}>
          {names.slice(0, MAX_NAMES).join(", ")}
          {rest}:{" "}
        </strong>
      )}
      {message}
    </p>
  );
}

/** Shows the warnings of one severity as a banner. Equal messages are merged, and a long list is folded. */
function Banner({ severity, warnings }: { severity: string; warnings: ClusterWarning[] }) {
  const lines = unique(warnings.map(({ message }) => message)).map((message) => (
    <Warning key={message} message={message} warnings={warnings} />
  ));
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
