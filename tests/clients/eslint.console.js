// The rules for the web console's scripts, in broker/src/http/console/assets.
import js from "@eslint/js";
import globals from "globals";

import { oneAssignmentPerValue } from "../../sdk/typescript/eslint.assignments.js";

const markup = ["innerHTML", "outerHTML", "insertAdjacentHTML", "setHTMLUnsafe", "srcdoc"];

export default [
  js.configs.recommended,
  {
    languageOptions: { globals: globals.browser },
    rules: {
      ...oneAssignmentPerValue,
      eqeqeq: "error",
      "max-lines": ["error", 250],
      "no-console": "error",
      "no-eval": "error",
      "no-implied-eval": "error",
      "no-restricted-properties": ["error", ...markup.map((property) => ({ property, message: "Use lib/dom.js." }))],
      "prefer-const": "error",
    },
  },
];
