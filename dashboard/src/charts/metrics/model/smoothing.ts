import { isNumber } from "../../line";

interface Sample {
  step: number;
  value: number;
  mean: number;
  weight: number;
}

/** At full strength, a value's influence falls to 1/e within this share of the steps in view. */
const WIDEST = 0.06;

/** For each sample, the weighted mean of those before it and itself, whose weights fade with their distance in steps. */
function running(samples: readonly Sample[], width: number) {
  let [mean, weight, at] = [0, 0, samples[0]?.step ?? 0];
  return samples.map((sample) => {
    weight *= Math.exp(-Math.abs(sample.step - at) / width);
    at = sample.step;
    if (isNumber(sample.mean)) {
      weight += sample.weight;
      // As a correction, so that a constant stays exactly that.
      mean = weight === sample.weight ? sample.mean : mean + (sample.mean - mean) * (sample.weight / weight);
    }
    return { mean, weight };
  });
}

/**
 * An exponential average over both sides of each point, so it does not lag. It goes by steps, not by points: thinning
 * does not change it, and rare evaluations stay as they are. A value that is not finite stays a gap, and spoils no other.
 */
export function smoothed(samples: readonly Sample[], strength: number, stepsInView: number): (number | null)[] {
  const width = Math.max(strength ** 2 * WIDEST * stepsInView, Number.MIN_VALUE);
  const [forward, backward] = [running(samples, width), running(samples.toReversed(), width).reverse()];
  return samples.map(({ value }, i) => {
    const [before, after] = [forward[i], backward[i]];
    if (!isNumber(value) || !before || !after) return null;
    return before.mean + (after.mean - before.mean) * (after.weight / (before.weight + after.weight));
  });
}
