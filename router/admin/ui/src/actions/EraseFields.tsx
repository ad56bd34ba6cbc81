import { useState } from "preact/hooks";
import { useOverview } from "../api/overview";
import { unique } from "../lib/collections";

const SCOPES = {
  tenant: "One tenant",
  model: "A model's current weights",
  weights: "Weights by digest",
  noTenant: "All blocks without a tenant",
  everything: "Everything",
};

/** Chooses what to erase. The form is valid only after the user has typed the confirmation. */
export function EraseFields() {
  const { instances } = useOverview();
  const [scope, setScope] = useState("tenant");
  const models = unique(instances.map(({ model }) => model).filter(Boolean));
  return (
    <>
      <label class="field">
        Scope
        <select name="scope" onChange={(event) => setScope(event.currentTarget.value)}>
          {Object.entries(SCOPES).map(([name, label]) => (
            <option key={name} value={name}>
              {label}
            </option>
          ))}
        </select>
      </label>
      {scope === "tenant" && (
        <label class="field">
          Tenant name
          <input type="text" name="tenant" autocomplete="off" required />
        </label>
      )}
      {scope === "model" && (
        <label class="field">
          Model
          <select name="model" required>
            {models.map((model) => (
              <option key={model} value={model}>
                {model}
              </option>
            ))}
          </select>
        </label>
      )}
      {scope === "weights" && (
        <label class="field">
          Digests, separated by commas
          <input type="text" name="weights" autocomplete="off" required />
        </label>
      )}
      <label class="field" key={scope}>
        Type "erase" to confirm
        <input type="text" pattern="erase" autocomplete="off" required />
      </label>
    </>
  );
}
