import { useOverview } from "../api/overview";
import { Icon } from "../components/controls";
import { dialog } from "../lib/dialogs";
import { ACTIONS, type Action } from "./actions";

/** Opens an action's confirmation, which asks for the admin key first if necessary. */
export function ActionButton({ action }: { action: Action }) {
  const { isAdmin } = useOverview();
  return (
    <button type="button" onClick={() => dialog.set(action)}>
      {!isAdmin && <Icon name="lock" />}
      {ACTIONS[action.kind].verb}
    </button>
  );
}
