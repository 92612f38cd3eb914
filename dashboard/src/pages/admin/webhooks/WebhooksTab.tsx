import { isClusterAdmin, useCaller } from "@/session/caller";
import { AllowedHosts } from "./AllowedHosts";
import { Deliveries } from "./Deliveries";
import { Webhooks } from "./Webhooks";

export function WebhooksTab() {
  return (
    <>
      <Webhooks />
      {isClusterAdmin(useCaller()) && <AllowedHosts />}
      <Deliveries />
    </>
  );
}
