import { expect, test } from "vitest";
import { stepsInWords } from "./anomalies";

test("ranges of steps are named up to a limit", () => {
  expect(stepsInWords([[4, 4]])).toBe("step 4");
  expect(stepsInWords([[1000, 1002]])).toBe("steps 1,000 to 1,002");
  expect(stepsInWords([1, 3, 5, 7, 9, 11, 13, 15].map((step) => [step, step]))).toBe(
    "steps 1, 3, 5, 7, 9, 11, and 2 more",
  );
});
