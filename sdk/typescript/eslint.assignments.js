// Forbids `[a, b] = [x, y]`, also in a declaration or with `as`. The examples and the console use this rule too.
const message = "Write one assignment for each value.";

/** @type {import("eslint").Linter.RulesRecord} */
export const oneAssignmentPerValue = {
  "no-restricted-syntax": [
    "error",
    { message, selector: "[id.type=ArrayPattern] > ArrayExpression.init" },
    { message, selector: "[id.type=ArrayPattern] > TSAsExpression.init > ArrayExpression" },
    { message, selector: "AssignmentExpression[left.type=ArrayPattern] > ArrayExpression" },
    { message, selector: "AssignmentExpression[left.type=ArrayPattern] > TSAsExpression > ArrayExpression" },
  ],
};
