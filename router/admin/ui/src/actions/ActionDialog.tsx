import { useEffect, useRef, useState } from "preact/hooks";
import { getCounts, useOverview } from "../api/overview";
import { refreshAll, useQuery, useSubmit } from "../api/queries";
import type { Operation } from "../api/schema";
import { Notice } from "../components/basics";
import { Dialog } from "../components/Dialog";
import { ErrorNotice, State } from "../components/status";
import { closeDialog } from "../lib/dialogs";
import { formatCount, shortenKey } from "../lib/format";
import { ACTIONS, type Action, startAction } from "./actions";
import { EraseFields } from "./EraseFields";
import { Progress } from "./Progress";

const listOptions = (names: string[]) =>
  names.map((name) => (
    <option key={name} value={name}>
      {name}
    </option>
  ));

function MigrateFields({ holders }: { holders: string[] }) {
  const { instances } = useOverview();
  const [source, setSource] = useState(holders[0]);
  const model = instances.find(({ name }) => name === source)?.model;
  const destinations = instances
    .filter((each) => each.name !== source && each.state === "ready" && each.model === model && getCounts(each, "host"))
    .sort((a, b) => Number(holders.includes(a.name)) - Number(holders.includes(b.name)));
  return (
    <>
      <label class="field">
        Source
        <select name="instance" onChange={(event) => setSource(event.currentTarget.value)}>
          {listOptions(holders)}
        </select>
      </label>
      <label class="field">
        Destination
        <select name="destination" required>
          {destinations.map((each) => (
            <option key={each.name} value={each.name}>
              {each.name} (
              {holders.includes(each.name) ? "has a replica" : `${formatCount(getCounts(each, "host")?.free ?? 0)} blocks free`})
            </option>
          ))}
        </select>
      </label>
      {destinations.length === 0 && <Notice tone="warn">No other ready instance has a store for this model.</Notice>}
      <label class="row">
        <input type="checkbox" name="move" />
        Move: evict the original afterwards
      </label>
    </>
  );
}

function DrainFields({ name }: { name: string }) {
  const { instances } = useOverview();
  const target = instances.find((each) => each.name === name);
  const hasPeer = instances.some(
    (each) =>
      each !== target && each.state === "ready" && each.model === target?.model && [target.role, "both"].includes(each.role),
  );
  return (
    <>
      {target?.role && !hasPeer && <Notice tone="warn">No other {target.role} instance of this model is ready.</Notice>}
      <label class="field">
        Abort remaining requests after (seconds)
        <input type="number" name="timeout" min={0} step="any" defaultValue="60" required />
      </label>
    </>
  );
}

function Fields({ action }: { action: Action }) {
  if (action.kind === "erase") return <EraseFields />;
  if (action.kind === "drain") return <DrainFields name={action.instance} />;
  if (action.kind === "migrate") return <MigrateFields holders={action.holders} />;
  return (
    <>
      <label class="field">
        Instance
        <select name="instance">
          <option value="">All that have the prefix</option>
          {listOptions(action.holders)}
        </select>
      </label>
      {action.kind === "pin" && (
        <label class="row">
          <input type="checkbox" name="hard" />
          Hard pin: keep it even when the pool is full
        </label>
      )}
    </>
  );
}

function Outcome({ started }: { started: Operation }) {
  const [operation, setOperation] = useState(started);
  const isRunning = operation.state === "running";
  const { data, error } = useQuery("GetOperation", isRunning ? { id: started.id } : undefined, {
    intervalSeconds: 0.5,
    ignorePause: true,
  });
  const button = useRef<HTMLButtonElement>(null);
  useEffect(() => data?.operation && setOperation(data.operation), [data]);
  useEffect(() => {
    refreshAll();
    button.current?.focus();
  }, [isRunning]);
  return (
    <div class="stack">
      <div class="stack" role="status">
        <p>
          <State state={operation.state} />
        </p>
        <Progress operation={operation} />
      </div>
      <ErrorNotice error={error} />
      <div class="tools">
        <button ref={button} type="button" class="primary" onClick={closeDialog}>
          {isRunning ? "Continue in the background" : "Done"}
        </button>
      </div>
    </div>
  );
}

function describeTarget(action: Action): string {
  if (action.kind === "erase") return "stored KV";
  return action.kind === "drain" ? action.instance : `prefix ${shortenKey(action.key)}`;
}

/** Confirms an action, starts it and follows its progress. */
export function ActionDialog({ action }: { action: Action }) {
  const { verb, effect, isDestructive } = ACTIONS[action.kind];
  const form = useRef<HTMLFormElement>(null);
  const [started, setStarted] = useState<Operation>();
  const { submit, isBusy, error } = useSubmit(async () => {
    if (form.current) setStarted((await startAction(action, new FormData(form.current))).operation);
  });
  return (
    <Dialog title={`${verb} ${describeTarget(action)}`} onClose={closeDialog}>
      {started ? (
        <Outcome started={started} />
      ) : (
        <form ref={form} class="stack" onSubmit={submit}>
          <p>{effect}</p>
          <Fields action={action} />
          <ErrorNotice error={error} />
          <div class="tools">
            <button type="button" onClick={closeDialog}>
              Cancel
            </button>
            <button type="submit" class={isDestructive ? "danger" : "primary"} disabled={isBusy}>
              {verb}
            </button>
          </div>
        </form>
      )}
    </Dialog>
  );
}
