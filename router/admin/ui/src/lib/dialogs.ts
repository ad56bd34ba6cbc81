import type { Action } from "../actions/actions";
import { Store } from "./store";

/** The open dialog. */
export const dialog = new Store<"key" | "help" | "security" | Action | undefined>(undefined);
export const closeDialog = (): void => dialog.set(undefined);
