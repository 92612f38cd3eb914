import * as react from "react/jsx-dev-runtime";
import { marking } from "./marking";

export const Fragment = react.Fragment;
export const jsxDEV = marking(react.jsxDEV);
