import { isNumber } from "../../line";

interface Sample {
  step: number;
  value: number;
  mean: number;
  weight: number;
}

/** The smoothing width at full strength: the fraction of the visible steps over which a weight decays to 1/e. */
const WIDEST = 0.06;

/** Return the running weighted mean up to and including each sample. Weights decay with the distance in steps. */
function running(samples: readonly Sample[], width: number) {
  let [mean, weight, at] = [0, 0, samples[0]?.step ?? 0];
  return samples.map((sample) => {
    weight *= Math.exp(-Math.abs(sample.step - at) / width);
    at = sample.step;
    if (isNumber(sample.mean)) {
      weight += sample.weight;
      // Update the mean incrementally, so that a constant series stays exactly constant.
      mean = weight === sample.weight ? sample.mean : mean + (sample.mean - mean) * (sample.weight / weight);
    }
    return { mean, weight };
  });
}

/**
 * Smooth the samples with an exponential average that is two-sided, so it does not lag. Distance is measured in steps,
 * not points, so downsampling does not change the result and infrequent evaluations stay as they are.
 * A non-finite value stays a gap and does not affect the others.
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
