import { useState } from "preact/hooks";
import { ApiError, apiKey, call } from "../api/client";
import { refreshAll, useSubmit } from "../api/queries";
import type { GetSessionResponse } from "../api/schema";
import { ErrorNotice } from "../components/status";
import { closeDialog, dialog } from "../lib/dialogs";

function Explanation({ session }: { session?: GetSessionResponse }) {
  if (!session)
    return (
      <p>
        {apiKey.value ? "The router does not accept this tab's key." : "This router requires an API key."} Enter a key with the
        viewer or admin role.
      </p>
    );
  if (session.isAdmin)
    return (
      <p>
        You are signed in as <strong>{session.name}</strong>. The key is kept in this tab only.
      </p>
    );
  return (
    <p>
      Actions, prompt search, block keys and tenant names need an admin key.{" "}
      {session.hasAdminKey ? (
        <>
          <code>kvferry up</code> prints a link that contains it.
        </>
      ) : (
        <>
          This router has none. Restart it with <code>--admin-key-file</code>.
        </>
      )}
    </p>
  );
}

/** Asks for a key, and stores it once the router has accepted it. `session` is absent if even reading was refused. */
export function KeyForm({ session }: { session?: GetSessionResponse }) {
  const [text, setText] = useState("");
  const { submit, isBusy, error } = useSubmit(async () => {
    const key = text.trim();
    const { isAdmin } = await call("GetSession", {}, key);
    if (session && !isAdmin) throw new ApiError(403, "This is not an admin key.");
    // An action that was waiting for the key goes on to its confirmation.
    if (dialog.value === "key") closeDialog();
    apiKey.set(key);
    refreshAll();
  });

  function signOut() {
    closeDialog();
    apiKey.set("");
  }

  return (
    <form class="stack" onSubmit={submit}>
      <Explanation session={session} />
      {!session?.isAdmin && (
        <label class="field">
          Key
          <input
            type="password"
            autocomplete="off"
            required
            value={text}
            onInput={(event) => setText(event.currentTarget.value)}
          />
        </label>
      )}
      <ErrorNotice error={error} />
      <div class="tools">
        {apiKey.value && (
          <button type="button" onClick={signOut}>
            Sign out
          </button>
        )}
        {!session?.isAdmin && (
          <button type="submit" class="primary" disabled={isBusy}>
            Sign in
          </button>
        )}
      </div>
    </form>
  );
}
