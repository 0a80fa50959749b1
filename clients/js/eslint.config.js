import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import typescript from "typescript-eslint";

const used = [
  ...[
    "AbortController",
    "AbortSignal",
    "Blob",
    "CompressionStream",
    "File",
    "Response",
    "TextEncoder",
    "URL",
    "WebAssembly",
  ],
  ...["console", "document", "fetch", "performance", "process", "setTimeout"],
];

export default defineConfig(
  { ignores: ["dist"] },
  js.configs.recommended,
  { files: ["test/**"], languageOptions: { globals: Object.fromEntries(used.map((name) => [name, "readonly"])) } },
  {
    files: ["src/**"],
    extends: [typescript.configs.recommendedTypeChecked],
    languageOptions: { parserOptions: { projectService: true } },
  },
);
