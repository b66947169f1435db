// Type-checks the library, and builds it into dist/ as ES modules and as CommonJS.
//
// The supervisor thread is bundled into a string, so that an application's bundler has no second entry point to find.
import { execFileSync } from "node:child_process";
import { readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import process from "node:process";

import { buildSync } from "esbuild";

const compiler = createRequire(import.meta.url).resolve("typescript/bin/tsc");
const tsc = (...args) => execFileSync(process.execPath, [compiler, ...args], { stdio: "inherit" });

rmSync("dist", { recursive: true, force: true });
tsc();
tsc("--noCheck", "--module", "commonjs", "--moduleResolution", "bundler", "--outDir", "dist/cjs");
writeFileSync("dist/cjs/package.json", '{ "type": "commonjs" }\n');

function writeConstant(module, name, value) {
  writeFileSync(`dist/esm/${module}.js`, `export const ${name} = ${JSON.stringify(value)};\n`);
  writeFileSync(`dist/cjs/${module}.js`, `exports.${name} = ${JSON.stringify(value)};\n`);
}

const manifest = JSON.parse(readFileSync("package.json", "utf8"));
writeConstant("version", "VERSION", manifest.version);
const { outputFiles } = buildSync({
  entryPoints: ["dist/esm/supervisor/main.js"],
  bundle: true,
  // The thread evaluates this as a global script, whose top-level names would clash with Node's, such as `navigator`.
  format: "iife",
  platform: "node",
  target: "node26",
  write: false,
});
writeConstant("worker/supervisor-source", "SUPERVISOR_SOURCE", outputFiles[0].text);
for (const format of ["esm", "cjs"]) rmSync(`dist/${format}/supervisor`, { recursive: true });

// Node spends more time on finding and linking many ES modules than on their code. The entry points share chunks, so each
// class still exists once.
const bundled = buildSync({
  entryPoints: Object.values(manifest.exports).flatMap((entry) => entry.import ?? []),
  bundle: true,
  splitting: true,
  format: "esm",
  platform: "node",
  outdir: "dist/esm",
  allowOverwrite: true,
  write: false,
});
for (const file of readdirSync("dist/esm", { recursive: true })) if (file.endsWith(".js")) rmSync(`dist/esm/${file}`);
for (const { path, contents } of bundled.outputFiles) writeFileSync(path, contents);
