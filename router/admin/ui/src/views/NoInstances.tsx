import { Empty } from "../components/basics";

export function NoInstances() {
  return (
    <Empty title="No instances yet">
      Set the <code>directory</code> option of each engine's sidecar to this router's <code>--directory-listen</code> address.
      Instances appear here as they register.
    </Empty>
  );
}
