import type { Operation } from "../api/schema";
import { unique } from "../lib/collections";

/** Shows how far an operation is, or how it ended. */
export function Progress({ operation }: { operation: Operation }) {
  const { state, summary, error, detail, numBlocks, numBlocksDone, results, notes } = operation;
  const errors = results.flatMap((each) => (each.error && !error.includes(each.error) ? `${each.instance}: ${each.error}` : []));
  return (
    <div>
      {unique([summary, ...[error, detail, ...errors, ...(notes ?? [])].filter((line) => !summary.includes(line))]).map(
        (line) => (
          <p key={line}>{line}</p>
        ),
      )}
      {state === "running" && <progress aria-label="Progress" {...(numBlocks > 0 && { value: numBlocksDone, max: numBlocks })} />}
    </div>
  );
}
