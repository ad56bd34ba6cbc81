import { Empty } from "../components/basics";

export function NoInstances() {
  return (
    <Empty title="No instances yet">
      Start <code>kvferry daemon</code> next to each engine, with this router's directory as its <code>--directory</code>.
      Instances appear here as they register.
    </Empty>
  );
}
