// The lints of the prelude. `tsc` checks types and undefined names.

import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import typescript from "typescript-eslint";

export default defineConfig(js.configs.recommended, typescript.configs.recommended, {
  rules: { eqeqeq: "error", "no-undef": "off", "one-var": ["error", "never"], "prefer-const": "error" },
});
