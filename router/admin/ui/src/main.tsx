import { render } from "preact";
import { App } from "./shell/App";
import { handleShortcut } from "./shell/shortcuts";

addEventListener("keydown", handleShortcut);
render(<App />, document.getElementById("app") ?? document.body);
