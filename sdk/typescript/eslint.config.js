import js from "@eslint/js";
import typescript from "typescript-eslint";

import { oneAssignmentPerValue } from "./eslint.assignments.js";

export default [
  { ignores: ["dist"] },
  js.configs.recommended,
  { rules: oneAssignmentPerValue },
  ...typescript.configs.strictTypeChecked.map((config) => ({ ...config, files: ["src/**/*.ts"] })),
  {
    files: ["src/**/*.ts"],
    languageOptions: { parserOptions: { projectService: true } },
    rules: {
      "@typescript-eslint/no-confusing-void-expression": ["error", { ignoreArrowShorthand: true }],
      "@typescript-eslint/restrict-template-expressions": ["error", { allowNumber: true }],
    },
  },
  {
    // With `T | Short` in one signature, an application's generic code would infer the looser type for a job's data.
    // The overloads of `work` keep a plain `Job` in the type of a handler that a spy has captured.
    files: ["src/app.ts", "src/queue.ts", "src/task.ts", "src/topic.ts"],
    rules: { "@typescript-eslint/unified-signatures": "off" },
  },
];
