import * as react from "react/jsx-runtime";
import { marking } from "./marking";

export const Fragment = react.Fragment;
export const jsx = marking(react.jsx);
export const jsxs = marking(react.jsxs);
