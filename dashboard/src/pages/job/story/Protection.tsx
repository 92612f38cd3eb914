import type { Schema } from "@/api/client";
import { IS_REPORT } from "@/model/setting";
import type { Tone } from "@/model/statuses";
import { Notice } from "@/ui/Notice";
import { costOf, planOf } from "./cost";

type Forecast = Schema["Protection"];

const TONES: Record<Forecast["loses"], Tone> = { no_step: "ok", steps_since_save: "idle", everything: "warn" };

/** A notice that says what losing a worker would cost now, why, and what to change. */
export function Protection({ forecast }: { forecast: Forecast }) {
  const cost = costOf(forecast) + (forecast.may_change_result ? ", and may change the result" : "");
  return (
    <Notice tone={forecast.may_change_result ? "warn" : TONES[forecast.loses]}>
      <p>
        <strong>
          A failure {IS_REPORT ? "at that time would have" : "now would"} cost {cost}
        </strong>
        : {forecast.reason}.
      </p>
      {forecast.plan && <p>Plan: {planOf(forecast.plan, forecast.reason)}.</p>}
      {forecast.advice && <p>Advice: {forecast.advice}.</p>}
    </Notice>
  );
}
