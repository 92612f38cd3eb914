import { expect, test } from "vitest";
import { lossName } from "./metrics";

test.each([
  [["train/loss", "loss"], "loss"],
  [["eval/loss", "train/loss_scale", "Train/Loss"], "Train/Loss"],
  [["val_loss", "aux_loss"], "aux_loss"],
  [["accuracy"], undefined],
])("the loss among %j is %s", (names, loss) => expect(lossName(names)).toBe(loss));
