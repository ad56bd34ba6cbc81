import type { ClusterWarning } from "../api/schema";
import { getTone } from "../components/status";
import { unique } from "../lib/collections";

const MAX_NAMES = 3;

function Warning({ message, warnings }: { message: string; warnings: ClusterWarning[] }) {
  const names = warnings.flatMap((each) => (each.message === message && each.instance) || []);
  const rest = names.length > MAX_NAMES ? ` and ${names.length - MAX_NAMES} more` : "";
  return (
    <>
      {names.length > 0 && (
        <strong title={names.join(", ")}>
          {names.slice(0, MAX_NAMES).join(", ")}
          {rest}:{" "}
        </strong>
      )}
      {message}
    </>
  );
}

/** Shows the warnings of one severity as a banner. Equal messages are merged, and all but the first are folded away. */
function Banner({ severity, warnings }: { severity: string; warnings: ClusterWarning[] }) {
  const [first, ...rest] = unique(warnings.map(({ message }) => message)).map((message) => (
    <Warning key={message} message={message} warnings={warnings} />
  ));
  return (
    <div class={`notice ${getTone(severity)}`} role="status" aria-label={`Cluster ${severity}s`}>
      {rest.length === 0 ? (
        first
      ) : (
        <details>
          <summary>
            {first} <u>{rest.length} more</u>
          </summary>
          {rest.map((each) => (
            <p key={each.key}>{each}</p>
          ))}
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
