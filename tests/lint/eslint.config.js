// ESLint's rules for `make check`. Paths are relative to the repository's root.
"use strict";
const { configs } = require("@eslint/js");
const globals = require("globals");

module.exports = [
  configs.recommended,
  { rules: { eqeqeq: ["error", "smart"], "prefer-const": ["error", { destructuring: "all" }] } },
  {
    files: ["cli/dashboard/**/*.js"],
    languageOptions: { globals: globals.browser },
    rules: {
      // The log view matches escape sequences.
      "no-control-regex": "off",
      "no-restricted-properties": [
        "error",
        ...["innerHTML", "outerHTML", "insertAdjacentHTML"].map((property) => ({
          property,
          message: "Users' text must stay text: use dom.js.",
        })),
      ],
    },
  },
  {
    // The tests run in Node.js, and pass functions to a browser.
    files: ["tests/**/*.js"],
    languageOptions: { sourceType: "commonjs", globals: { ...globals.node, ...globals.browser } },
  },
];
