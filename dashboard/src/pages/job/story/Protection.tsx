import type { Schema } from "@/api/client";
import { count } from "@/model/format";
import { IS_REPORT } from "@/model/setting";
import type { Tone } from "@/model/statuses";
import { Notice } from "@/ui/Notice";

type Forecast = Schema["Protection"];

const TONES: Record<Forecast["loses"], Tone> = { no_step: "ok", steps_since_save: "idle", everything: "warn" };

function costOf({ loses, save_step }: Forecast): string {
  if (loses !== "steps_since_save") return loses === "no_step" ? "no step" : "everything";
  return `the steps since ${save_step === null ? "the last save" : `the save of step ${count(save_step)}`}`;
}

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
      {forecast.advice && <p>Advice: {forecast.advice}.</p>}
    </Notice>
  );
}
