import type { ComponentChildren } from "preact";
import type { ApiError } from "../api/client";
import type { Query } from "../api/queries";
import type { InstanceFailure } from "../api/schema";
import { formatCode, formatSentence, pluralize } from "../lib/format";
import { Badge, Notice, type Tone } from "./basics";

const TONES: Record<string, Tone> = {
  ready: "good",
  ok: "good",
  succeeded: "good",
  new: "info",
  running: "info",
  info: "neutral",
  cancelled: "neutral",
  not_ready: "warn",
  paused: "warn",
  draining: "warn",
  fallback: "warn",
  warning: "warn",
};

/** Returns the tone of a state, outcome or severity. Any value that is not listed is a failure. */
export const getTone = (state: string): Tone => TONES[state] ?? "bad";

export function State({ state }: { state: string }) {
  return <Badge tone={getTone(state)}>{formatCode(state)}</Badge>;
}

export function ErrorNotice({ error }: { error: ApiError | undefined }) {
  return error ? (
    <Notice tone={error.status === 404 ? "warn" : "bad"}>
      {formatSentence(error.message)} {error.hint}
    </Notice>
  ) : null;
}

function Failures({ failures }: { failures: InstanceFailure[] }) {
  return (
    <details class="notice warn">
      <summary>Data from {pluralize(failures.length, "instance")} is missing.</summary>
      {failures.map(({ instance, error }) => (
        <p key={instance}>
          <strong>{instance}</strong>: {error}
        </p>
      ))}
    </details>
  );
}

/** Renders a query's data, along with its loading state, its error, and the instances that did not respond. */
export function Loaded<T extends object>({
  query: { data, error },
  children,
}: {
  query: Query<T & { failures?: InstanceFailure[] }>;
  children: (data: T) => ComponentChildren;
}) {
  if (!data)
    return error ? (
      <ErrorNotice error={error} />
    ) : (
      <div class="empty muted" aria-busy="true">
        Loading…
      </div>
    );
  return (
    <>
      {error?.status !== 0 && <ErrorNotice error={error} />}
      {data.failures?.length ? <Failures failures={data.failures} /> : null}
      {children(data)}
    </>
  );
}
