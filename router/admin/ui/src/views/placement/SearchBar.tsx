import { useRef } from "preact/hooks";
import { useOverview } from "../../api/overview";
import { useSubmit } from "../../api/queries";
import { Icon } from "../../components/controls";
import { ErrorNotice } from "../../components/status";
import { dialog } from "../../lib/dialogs";
import { parseOption } from "../../lib/route";
import { parseSearch, resolveSearch, SEARCH_KINDS, type Search } from "./search";

export function SearchBar({ onSearch }: { onSearch: (search?: Search) => void }) {
  const { models, isAdmin } = useOverview();
  const form = useRef<HTMLFormElement>(null);
  const input = useRef<HTMLTextAreaElement>(null);
  const pasted = useRef("");
  const { submit, isBusy, error } = useSubmit(async () => {
    const fields = new FormData(form.current ?? undefined);
    const read = (name: string) => String(fields.get(name) ?? "");
    const text = input.current?.value ?? "";
    input.current?.scrollTo({ top: 0 });
    onSearch(undefined);
    if (!text.trim()) return;
    const scope = { model: read("model"), tenant: read("tenant"), cacheSalt: read("salt") };
    const candidates = parseSearch(text, pasted.current, parseOption(read("kind"), SEARCH_KINDS, "auto"), scope, isAdmin);
    const allowed = candidates.filter(({ requestId }) => isAdmin || requestId);
    if (allowed.length > 0) onSearch(await resolveSearch(allowed));
    else dialog.set("key");
  });

  return (
    <>
      <search>
        <form ref={form} class="search" autocomplete="off" onSubmit={submit}>
          <div class="query">
            <Icon name="search" />
            {/* An input element would drop the line breaks of a pasted prompt, and so change its tokens. */}
            <textarea
              ref={input}
              id="search"
              rows={1}
              spellcheck={false}
              aria-label="Search"
              placeholder={
                isAdmin
                  ? "Paste a prompt, token IDs, a block key or a request ID"
                  : "Paste a request ID. Prompts and keys need the admin key."
              }
              onPaste={(event) => {
                pasted.current = event.clipboardData?.getData("text/plain") ?? "";
              }}
              onKeyDown={(event) => event.key === "Enter" && !event.shiftKey && !event.isComposing && submit(event)}
            />
            <kbd>/</kbd>
          </div>
          <select name="kind" aria-label="Input type">
            {Object.entries(SEARCH_KINDS).map(([kind, label]) => (
              <option key={kind} value={kind}>
                {label}
              </option>
            ))}
          </select>
          {models.length > 1 && (
            <select name="model" aria-label="Model">
              {models.map((model) => (
                <option key={model} value={model}>
                  {model}
                </option>
              ))}
            </select>
          )}
          <input name="tenant" aria-label="Tenant" placeholder="Tenant" />
          <input name="salt" aria-label="Cache salt" placeholder="Cache salt" />
          <button type="submit" class="primary" disabled={isBusy}>
            Locate
          </button>
        </form>
      </search>
      <ErrorNotice error={error} />
    </>
  );
}
