import { paused } from "../api/queries";
import { Fact } from "../components/basics";
import { Dialog } from "../components/Dialog";
import { closeDialog, dialog } from "../lib/dialogs";
import { linkTo, navigate, route } from "../lib/route";
import { toggleTheme } from "../lib/theme";
import { VIEWS } from "./views";

function focusSearch(): void {
  if (route.value.view !== "placement") navigate(linkTo("placement"));
  requestAnimationFrame(() => document.getElementById("search")?.focus());
}

const SHORTCUTS = [
  ...VIEWS.map(({ name, title }, index) => ({ key: String(index + 1), title, run: () => navigate(linkTo(name)) })),
  { key: "/", title: "Search", run: focusSearch },
  { key: "p", title: "Pause or resume updates", run: () => paused.set(!paused.value) },
  { key: "t", title: "Switch between light and dark", run: toggleTheme },
  { key: "?", title: "Show this list", run: () => dialog.set("help") },
];

export function handleShortcut(event: KeyboardEvent): void {
  if (event.ctrlKey || event.metaKey || event.altKey || dialog.value) return;
  if (event.target instanceof HTMLElement && event.target.matches("input, textarea, select")) {
    if (event.key === "Escape") event.target.blur();
    return;
  }
  const shortcut = SHORTCUTS.find(({ key }) => key === event.key);
  if (!shortcut) return;
  event.preventDefault();
  shortcut.run();
}

export function HelpDialog({ version }: { version: string | undefined }) {
  return (
    <Dialog title="Keyboard shortcuts" onClose={closeDialog}>
      <div class="stack">
        <dl class="shortcuts">
          {SHORTCUTS.map(({ key, title }) => (
            <Fact key={key} label={title}>
              <kbd>{key}</kbd>
            </Fact>
          ))}
        </dl>
        <h3>In an instance's block map</h3>
        <dl class="shortcuts">
          <Fact label="Move between cells">
            <kbd>← ↑ ↓ →</kbd>
          </Fact>
          <Fact label="Zoom in, or select a block's prefix">
            <kbd>Enter</kbd>
          </Fact>
          <Fact label="Zoom in or out">
            <kbd>+</kbd> <kbd>-</kbd>
          </Fact>
        </dl>
        <p class="muted">
          kvferry {version} · <a href="admin/licenses.txt">Third-party licenses</a>
        </p>
      </div>
    </Dialog>
  );
}
