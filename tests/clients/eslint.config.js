import js from "@eslint/js";
import globals from "globals";

import { oneAssignmentPerValue } from "../../sdk/typescript/eslint.assignments.js";

export default [
  js.configs.recommended,
  { languageOptions: { globals: globals.node } },
  { files: ["node-shop/**/*.js", "http-workers/**/*.js"], rules: oneAssignmentPerValue },
];
