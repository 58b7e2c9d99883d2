// Compiles src/ twice: to ES modules in dist/, and to CommonJS in dist/cjs/. The arguments are passed
// to the first compilation, which also checks the types.
//
// Node can `require` an ES module, but Jest cannot unless it is configured to.

import { execSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";

execSync(["tsc", ...process.argv.slice(2)].join(" "), { stdio: "inherit" });
execSync("tsc --project tsconfig.cjs.json", { stdio: "inherit" });

// Node takes a file's format from the nearest package.json, and its `#imports` from the same one.
const { imports } = JSON.parse(readFileSync("package.json", "utf8"));
const manifest = JSON.stringify({ type: "commonjs", imports }, null, 2);
writeFileSync("dist/cjs/package.json", manifest.replaceAll("./dist/", "./"));
